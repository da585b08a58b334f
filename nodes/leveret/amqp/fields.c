/* Optional C speedups that read and write field tables and properties.

   fields.py and properties.py do the same in Python, and call these functions first. A function
   returns None if its input is unusual or invalid. The Python code then does the work, or raises
   the error.

   The input is untrusted, so each read checks its bounds. Like messages.c, this module uses only
   the stable ABI, and no Py_RETURN macro. */

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <stdint.h>
#include <string.h>

/* The type of each property, from the highest flag down: s is a shortstr, t a table, and a digit
   a number of that many bytes. */
static const char PROPERTY_TYPES[] = "sst11ssss8ssss";
enum { PROPERTY_COUNT = sizeof PROPERTY_TYPES - 1, HEADER_MIN = 14, DEPTH_MAX = 128 };

/* In the functions below, NULL or -1 without an exception means: fall back to Python. */
static PyObject *
result_or_none(PyObject *result)
{
    return result != NULL || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

/* Reading */

typedef struct {
    PyObject *source, *python_reader;
    const uint8_t *data;
    uint64_t offset;
} Reader;

/* Read a big-endian number of `size` bytes. The reader's offset never passes `end`. */
static int
read_number(Reader *reader, uint64_t end, unsigned size, uint64_t *value)
{
    if (end - reader->offset < size) {
        return -1;
    }
    for (*value = 0; size--;) {
        *value = *value << 8 | reader->data[reader->offset++];
    }
    return 0;
}

/* Read a length, and check that this many bytes follow before `end`. */
static int
read_length(Reader *reader, uint64_t end, unsigned size, uint64_t *length)
{
    return read_number(reader, end, size, length) < 0 || *length > end - reader->offset ? -1 : 0;
}

static PyObject *
read_string(Reader *reader, uint64_t end, unsigned size)
{
    uint64_t length;
    if (read_length(reader, end, size, &length) < 0) {
        return NULL;
    }
    const char *text = (const char *)reader->data + reader->offset;
    reader->offset += length;
    return PyUnicode_DecodeUTF8(text, (Py_ssize_t)length, "surrogateescape");
}

static PyObject *read_value(Reader *reader, uint64_t end, long depth);

/* Read a table or an array. */
static PyObject *
read_container(Reader *reader, uint64_t end, long depth, int is_table)
{
    uint64_t length;
    if (depth <= 0 || read_length(reader, end, 4, &length) < 0) {
        return NULL;
    }
    end = reader->offset + length;
    PyObject *items = is_table ? PyDict_New() : PyList_New(0);
    while (items != NULL && reader->offset < end) {
        PyObject *name = is_table ? read_string(reader, end, 1) : NULL;
        PyObject *value = is_table && name == NULL ? NULL : read_value(reader, end, depth);
        int failed = value == NULL;
        if (!failed && is_table) {
            int is_duplicate = PyDict_Contains(items, name);
            failed = is_duplicate < 0 || (!is_duplicate && PyDict_SetItem(items, name, value) < 0);
        }
        else if (!failed) {
            failed = PyList_Append(items, value) < 0;
        }
        Py_XDECREF(name);
        Py_XDECREF(value);
        if (failed) {
            Py_CLEAR(items);
        }
    }
    return items;
}

/* Call back into Python for a value whose type needs a Python class. */
static PyObject *
read_in_python(Reader *reader, uint64_t end, long depth)
{
    unsigned long long next_offset;
    PyObject *value = NULL;
    PyObject *pair = PyObject_CallFunction(reader->python_reader, "OKKl", reader->source,
                                           (unsigned long long)reader->offset - 1,
                                           (unsigned long long)end, depth);
    if (pair != NULL && PyArg_ParseTuple(pair, "OK", &value, &next_offset)
        && next_offset >= reader->offset && next_offset <= end) {
        reader->offset = next_offset;
        Py_INCREF(value);
    }
    else {
        value = NULL;
    }
    Py_XDECREF(pair);
    return value;
}

static PyObject *
read_value(Reader *reader, uint64_t end, long depth)
{
    uint64_t tag, bits;
    double real;
    if (read_number(reader, end, 1, &tag) < 0) {
        return NULL;
    }
    switch (tag) {
    case 'S':
        return read_string(reader, end, 4);
    case 'V':
        return Py_NewRef(Py_None);
    case 't':
        return read_number(reader, end, 1, &bits) < 0 ? NULL : PyBool_FromLong(bits != 0);
    case 'I':
        return read_number(reader, end, 4, &bits) < 0 ? NULL : PyLong_FromLong((int32_t)bits);
    case 'd':
        if (read_number(reader, end, 8, &bits) < 0) {
            return NULL;
        }
        memcpy(&real, &bits, sizeof real);
        return PyFloat_FromDouble(real);
    case 'F':
    case 'A':
        return read_container(reader, end, depth - 1, tag == 'F');
    default:
        return read_in_python(reader, end, depth);
    }
}

static PyObject *
read_table(PyObject *self, PyObject *args)
{
    Reader reader;
    Py_ssize_t start_offset;
    long depth;
    if (!PyArg_ParseTuple(args, "OnlO", &reader.source, &start_offset, &depth,
                          &reader.python_reader)) {
        return NULL;
    }
    if (!PyBytes_CheckExact(reader.source) || start_offset < 0
        || start_offset > PyBytes_Size(reader.source) || depth > DEPTH_MAX) {
        return result_or_none(NULL);
    }
    reader.data = (const uint8_t *)PyBytes_AsString(reader.source);
    reader.offset = (uint64_t)start_offset;
    PyObject *table = read_container(&reader, (uint64_t)PyBytes_Size(reader.source), depth, 1);
    return result_or_none(
        table == NULL ? NULL : Py_BuildValue("NK", table, (unsigned long long)reader.offset));
}

static PyObject *
read_property(Reader *reader, uint64_t end, char kind)
{
    uint64_t value = reader->offset, length;
    if (kind == 's') {
        return read_string(reader, end, 1);
    }
    if (kind == 't') {
        if (read_length(reader, end, 4, &length) < 0) {
            return NULL;
        }
        reader->offset += length;
    }
    else if (read_number(reader, end, (unsigned)(kind - '0'), &value) < 0) {
        return NULL;
    }
    return PyLong_FromUnsignedLongLong(value);
}

static PyObject *
read_properties(PyObject *self, PyObject *header)
{
    if (!PyBytes_CheckExact(header) || PyBytes_Size(header) < HEADER_MIN) {
        return result_or_none(NULL);
    }
    Reader reader = {header, NULL, (const uint8_t *)PyBytes_AsString(header), HEADER_MIN};
    uint64_t end = (uint64_t)PyBytes_Size(header);
    unsigned flags = (unsigned)reader.data[12] << 8 | reader.data[13];
    PyObject *values = flags & 3 ? NULL : PyTuple_New(PROPERTY_COUNT);
    for (int i = 0; values != NULL && i < PROPERTY_COUNT; i++) {
        PyObject *value = flags & 0x8000 >> i ? read_property(&reader, end, PROPERTY_TYPES[i])
                                              : Py_NewRef(Py_None);
        if (value == NULL || PyTuple_SetItem(values, i, value) < 0) {
            Py_CLEAR(values);
        }
    }
    if (reader.offset != end) {
        Py_CLEAR(values);
    }
    return result_or_none(values);
}

/* Writing. Only exact built-in types are accepted, so no Python code runs during a write. */

typedef struct {
    uint8_t data[8192]; /* Longer headers fall back to Python. */
    size_t size;
} Writer;

static void
store_number(uint8_t *dest, uint64_t value, size_t size)
{
    for (; size--; value >>= 8) {
        dest[size] = (uint8_t)value;
    }
}

static int
write_number(Writer *writer, uint64_t value, size_t size)
{
    if (sizeof writer->data - writer->size < size) {
        return -1;
    }
    store_number(writer->data + writer->size, value, size);
    writer->size += size;
    return 0;
}

static int
write_tagged(Writer *writer, char tag, uint64_t value, size_t size)
{
    return write_number(writer, (uint64_t)tag, 1) < 0 ? -1 : write_number(writer, value, size);
}

static int
write_string(Writer *writer, PyObject *text, size_t size)
{
    Py_ssize_t length;
    if (!PyUnicode_CheckExact(text) || PyUnicode_GetLength(text) > (Py_ssize_t)sizeof *writer) {
        return -1;
    }
    const char *data = PyUnicode_AsUTF8AndSize(text, &length);
    if (data == NULL) {
        PyErr_Clear(); /* The string contains surrogates. */
        return -1;
    }
    if ((size == 1 && length > 255) || write_number(writer, (uint64_t)length, size) < 0
        || sizeof writer->data - writer->size < (size_t)length) {
        return -1;
    }
    memcpy(writer->data + writer->size, data, (size_t)length);
    writer->size += (size_t)length;
    return 0;
}

/* Return whether `value` is a plain int that fits in 64 signed bits, and store it in `number`. */
static int
as_int64(PyObject *value, long long *number)
{
    int overflow = 1;
    if (PyLong_CheckExact(value)) {
        *number = PyLong_AsLongLongAndOverflow(value, &overflow);
    }
    return !overflow;
}

static int write_value(Writer *writer, PyObject *value, long depth);

/* Write a dict, list or tuple, prefixed with its length. */
static int
write_container(Writer *writer, PyObject *items, long depth)
{
    size_t start = writer->size;
    int failed = depth <= 0 || write_number(writer, 0, 4) < 0;
    if (PyDict_CheckExact(items)) {
        PyObject *name, *value;
        for (Py_ssize_t offset = 0; !failed && PyDict_Next(items, &offset, &name, &value);) {
            failed = write_string(writer, name, 1) < 0 || write_value(writer, value, depth) < 0;
        }
    }
    else {
        PyObject *(*item)(PyObject *, Py_ssize_t) = PyList_CheckExact(items) ? PyList_GetItem
                                                                             : PyTuple_GetItem;
        for (Py_ssize_t offset = 0; !failed && offset < PyObject_Size(items); offset++) {
            failed = write_value(writer, item(items, offset), depth) < 0;
        }
    }
    if (failed) {
        return -1;
    }
    store_number(writer->data + start, writer->size - start - 4, 4);
    return 0;
}

static int
write_value(Writer *writer, PyObject *value, long depth)
{
    long long number;
    if (PyUnicode_CheckExact(value)) {
        return write_number(writer, 'S', 1) < 0 ? -1 : write_string(writer, value, 4);
    }
    if (value == Py_None) {
        return write_number(writer, 'V', 1);
    }
    if (PyBool_Check(value)) {
        return write_tagged(writer, 't', value == Py_True, 1);
    }
    if (as_int64(value, &number)) {
        int is_long = number < INT32_MIN || number > INT32_MAX;
        return write_tagged(writer, is_long ? 'l' : 'I', (uint64_t)number, is_long ? 8 : 4);
    }
    if (PyFloat_CheckExact(value)) {
        double real = PyFloat_AsDouble(value);
        uint64_t bits;
        memcpy(&bits, &real, sizeof bits);
        return write_tagged(writer, 'd', bits, 8);
    }
    int is_table = PyDict_CheckExact(value);
    if (!is_table && !PyList_CheckExact(value) && !PyTuple_CheckExact(value)) {
        return -1;
    }
    return write_number(writer, is_table ? 'F' : 'A', 1) < 0
               ? -1
               : write_container(writer, value, depth - 1);
}

static int
write_property(Writer *writer, PyObject *value, char kind)
{
    long long number;
    if (kind == 's') {
        return write_string(writer, value, 1);
    }
    if (kind == 't') {
        return PyDict_CheckExact(value) ? write_container(writer, value, DEPTH_MAX) : -1;
    }
    if (!as_int64(value, &number) || number < 0 || (kind == '1' && number > 255)) {
        return -1;
    }
    return write_number(writer, (uint64_t)number, (size_t)(kind - '0'));
}

static PyObject *
write_properties(PyObject *self, PyObject *args)
{
    PyObject *values, *size;
    long long body_size;
    if (!PyArg_ParseTuple(args, "O!O", &PyTuple_Type, &values, &size)) {
        return NULL;
    }
    if (PyTuple_Size(values) != PROPERTY_COUNT || !as_int64(size, &body_size) || body_size < 0) {
        return result_or_none(NULL);
    }
    Writer writer;
    writer.size = HEADER_MIN;
    unsigned flags = 0;
    for (int i = 0; i < PROPERTY_COUNT; i++) {
        PyObject *value = PyTuple_GetItem(values, i);
        if (value != Py_None) {
            flags |= 0x8000 >> i;
            if (write_property(&writer, value, PROPERTY_TYPES[i]) < 0) {
                return result_or_none(NULL);
            }
        }
    }
    store_number(writer.data, 60 << 16, 4);
    store_number(writer.data + 4, (uint64_t)body_size, 8);
    store_number(writer.data + 12, flags, 2);
    return PyBytes_FromStringAndSize((const char *)writer.data, (Py_ssize_t)writer.size);
}

static PyMethodDef functions[] = {
    {"read_table", read_table, METH_VARARGS, NULL},
    {"read_properties", read_properties, METH_O, NULL},
    {"write_properties", write_properties, METH_VARARGS, NULL},
    {0},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "leveret.amqp._fields",
    .m_methods = functions,
};

PyMODINIT_FUNC
PyInit__fields(void)
{
    return PyModuleDef_Init(&definition);
}
