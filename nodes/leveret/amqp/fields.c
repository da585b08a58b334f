/* Reads and writes field tables and properties, for installations that have a compiled copy.

   fields.py and properties.py do the same in Python, and call these functions first. A function
   returns None if its input is unusual or wrong. The Python code then does the work, or raises the
   error.

   Every octet that is read here comes from a stranger, so each read checks its bounds. As in
   messages.c, only the stable ABI is used, and no Py_RETURN macro. */

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <stdint.h>
#include <string.h>

/* The properties from the highest flag on: shortstrs, a table, and numbers by their size. */
static const char KINDS[] = "sst11ssss8ssss";
enum { PROPERTIES = sizeof KINDS - 1, HEADER_MIN = 14, DEPTH_MAX = 128 };

/* Below, NULL or -1 without an exception means: leave it to Python. */
static PyObject *
or_none(PyObject *result)
{
    return result != NULL || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

/* Reading */

typedef struct {
    PyObject *data, *read_other;
    const uint8_t *octets;
    uint64_t at;
} Reader;

/* Read a number that ends before `end`. `at` is never beyond `end`. */
static int
take_number(Reader *reader, uint64_t end, unsigned size, uint64_t *value)
{
    if (end - reader->at < size) {
        return -1;
    }
    for (*value = 0; size--;) {
        *value = *value << 8 | reader->octets[reader->at++];
    }
    return 0;
}

/* Read a length, and check that so many octets follow before `end`. */
static int
take_length(Reader *reader, uint64_t end, unsigned size, uint64_t *length)
{
    return take_number(reader, end, size, length) < 0 || *length > end - reader->at ? -1 : 0;
}

static PyObject *
take_text(Reader *reader, uint64_t end, unsigned size)
{
    uint64_t length;
    if (take_length(reader, end, size, &length) < 0) {
        return NULL;
    }
    const char *text = (const char *)reader->octets + reader->at;
    reader->at += length;
    return PyUnicode_DecodeUTF8(text, (Py_ssize_t)length, "surrogateescape");
}

static PyObject *take_value(Reader *reader, uint64_t end, long depth);

/* Read a table, or an array. */
static PyObject *
take_items(Reader *reader, uint64_t end, long depth, int is_table)
{
    uint64_t length;
    if (depth <= 0 || take_length(reader, end, 4, &length) < 0) {
        return NULL;
    }
    end = reader->at + length;
    PyObject *items = is_table ? PyDict_New() : PyList_New(0);
    while (items != NULL && reader->at < end) {
        PyObject *name = is_table ? take_text(reader, end, 1) : NULL;
        PyObject *value = is_table && name == NULL ? NULL : take_value(reader, end, depth);
        int failed = value == NULL;
        if (!failed && is_table) {
            int is_known = PyDict_Contains(items, name);
            failed = is_known < 0 || (!is_known && PyDict_SetItem(items, name, value) < 0);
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

/* Have Python read a value of a type that needs one of its classes. */
static PyObject *
take_other(Reader *reader, uint64_t end, long depth)
{
    unsigned long long after;
    PyObject *value = NULL;
    PyObject *pair = PyObject_CallFunction(reader->read_other, "OKKl", reader->data,
                                           (unsigned long long)reader->at - 1,
                                           (unsigned long long)end, depth);
    if (pair != NULL && PyArg_ParseTuple(pair, "OK", &value, &after) && after >= reader->at
        && after <= end) {
        reader->at = after;
        Py_INCREF(value);
    }
    else {
        value = NULL;
    }
    Py_XDECREF(pair);
    return value;
}

static PyObject *
take_value(Reader *reader, uint64_t end, long depth)
{
    uint64_t tag, bits;
    double real;
    if (take_number(reader, end, 1, &tag) < 0) {
        return NULL;
    }
    switch (tag) {
    case 'S':
        return take_text(reader, end, 4);
    case 'V':
        return Py_NewRef(Py_None);
    case 't':
        return take_number(reader, end, 1, &bits) < 0 ? NULL : PyBool_FromLong(bits != 0);
    case 'I':
        return take_number(reader, end, 4, &bits) < 0 ? NULL : PyLong_FromLong((int32_t)bits);
    case 'd':
        if (take_number(reader, end, 8, &bits) < 0) {
            return NULL;
        }
        memcpy(&real, &bits, sizeof real);
        return PyFloat_FromDouble(real);
    case 'F':
    case 'A':
        return take_items(reader, end, depth - 1, tag == 'F');
    default:
        return take_other(reader, end, depth);
    }
}

static PyObject *
read_table(PyObject *self, PyObject *args)
{
    Reader reader;
    Py_ssize_t offset;
    long depth;
    if (!PyArg_ParseTuple(args, "OnlO", &reader.data, &offset, &depth, &reader.read_other)) {
        return NULL;
    }
    if (!PyBytes_CheckExact(reader.data) || offset < 0 || offset > PyBytes_Size(reader.data)
        || depth > DEPTH_MAX) {
        return or_none(NULL);
    }
    reader.octets = (const uint8_t *)PyBytes_AsString(reader.data);
    reader.at = (uint64_t)offset;
    PyObject *table = take_items(&reader, (uint64_t)PyBytes_Size(reader.data), depth, 1);
    return or_none(table == NULL ? NULL : Py_BuildValue("NK", table, (unsigned long long)reader.at));
}

static PyObject *
take_property(Reader *reader, uint64_t end, char kind)
{
    uint64_t value = reader->at, length;
    if (kind == 's') {
        return take_text(reader, end, 1);
    }
    if (kind == 't') {
        if (take_length(reader, end, 4, &length) < 0) {
            return NULL;
        }
        reader->at += length;
    }
    else if (take_number(reader, end, (unsigned)(kind - '0'), &value) < 0) {
        return NULL;
    }
    return PyLong_FromUnsignedLongLong(value);
}

static PyObject *
read_properties(PyObject *self, PyObject *header)
{
    if (!PyBytes_CheckExact(header) || PyBytes_Size(header) < HEADER_MIN) {
        return or_none(NULL);
    }
    Reader reader = {header, NULL, (const uint8_t *)PyBytes_AsString(header), HEADER_MIN};
    uint64_t end = (uint64_t)PyBytes_Size(header);
    unsigned flags = (unsigned)reader.octets[12] << 8 | reader.octets[13];
    PyObject *values = flags & 3 ? NULL : PyTuple_New(PROPERTIES);
    for (int i = 0; values != NULL && i < PROPERTIES; i++) {
        PyObject *value = flags & 0x8000 >> i ? take_property(&reader, end, KINDS[i])
                                              : Py_NewRef(Py_None);
        if (value == NULL || PyTuple_SetItem(values, i, value) < 0) {
            Py_CLEAR(values);
        }
    }
    if (reader.at != end) {
        Py_CLEAR(values);
    }
    return or_none(values);
}

/* Writing. Only exact built-in types are written, so no Python code runs meanwhile. */

typedef struct {
    uint8_t octets[8192]; /* Python writes what is longer. */
    size_t size;
} Writer;

static void
set_number(uint8_t *to, uint64_t value, size_t size)
{
    for (; size--; value >>= 8) {
        to[size] = (uint8_t)value;
    }
}

static int
put_number(Writer *writer, uint64_t value, size_t size)
{
    if (sizeof writer->octets - writer->size < size) {
        return -1;
    }
    set_number(writer->octets + writer->size, value, size);
    writer->size += size;
    return 0;
}

static int
put_tagged(Writer *writer, char tag, uint64_t value, size_t size)
{
    return put_number(writer, (uint64_t)tag, 1) < 0 ? -1 : put_number(writer, value, size);
}

static int
put_text(Writer *writer, PyObject *text, size_t size)
{
    Py_ssize_t length;
    if (!PyUnicode_CheckExact(text) || PyUnicode_GetLength(text) > (Py_ssize_t)sizeof *writer) {
        return -1;
    }
    const char *octets = PyUnicode_AsUTF8AndSize(text, &length);
    if (octets == NULL) {
        PyErr_Clear(); /* surrogates */
        return -1;
    }
    if ((size == 1 && length > 255) || put_number(writer, (uint64_t)length, size) < 0
        || sizeof writer->octets - writer->size < (size_t)length) {
        return -1;
    }
    memcpy(writer->octets + writer->size, octets, (size_t)length);
    writer->size += (size_t)length;
    return 0;
}

/* Whether a value is a plain int of at most 64 bits with its sign. */
static int
is_integer(PyObject *value, long long *number)
{
    int overflow = 1;
    if (PyLong_CheckExact(value)) {
        *number = PyLong_AsLongLongAndOverflow(value, &overflow);
    }
    return !overflow;
}

static int put_value(Writer *writer, PyObject *value, long depth);

/* Write a dict, a list or a tuple, after its length. */
static int
put_items(Writer *writer, PyObject *items, long depth)
{
    size_t start = writer->size;
    int failed = depth <= 0 || put_number(writer, 0, 4) < 0;
    if (PyDict_CheckExact(items)) {
        PyObject *name, *value;
        for (Py_ssize_t at = 0; !failed && PyDict_Next(items, &at, &name, &value);) {
            failed = put_text(writer, name, 1) < 0 || put_value(writer, value, depth) < 0;
        }
    }
    else {
        PyObject *(*item)(PyObject *, Py_ssize_t) = PyList_CheckExact(items) ? PyList_GetItem
                                                                             : PyTuple_GetItem;
        for (Py_ssize_t at = 0; !failed && at < PyObject_Size(items); at++) {
            failed = put_value(writer, item(items, at), depth) < 0;
        }
    }
    if (failed) {
        return -1;
    }
    set_number(writer->octets + start, writer->size - start - 4, 4);
    return 0;
}

static int
put_value(Writer *writer, PyObject *value, long depth)
{
    long long number;
    if (PyUnicode_CheckExact(value)) {
        return put_number(writer, 'S', 1) < 0 ? -1 : put_text(writer, value, 4);
    }
    if (value == Py_None) {
        return put_number(writer, 'V', 1);
    }
    if (PyBool_Check(value)) {
        return put_tagged(writer, 't', value == Py_True, 1);
    }
    if (is_integer(value, &number)) {
        int is_long = number < INT32_MIN || number > INT32_MAX;
        return put_tagged(writer, is_long ? 'l' : 'I', (uint64_t)number, is_long ? 8 : 4);
    }
    if (PyFloat_CheckExact(value)) {
        double real = PyFloat_AsDouble(value);
        uint64_t bits;
        memcpy(&bits, &real, sizeof bits);
        return put_tagged(writer, 'd', bits, 8);
    }
    int is_table = PyDict_CheckExact(value);
    if (!is_table && !PyList_CheckExact(value) && !PyTuple_CheckExact(value)) {
        return -1;
    }
    return put_number(writer, is_table ? 'F' : 'A', 1) < 0 ? -1
                                                           : put_items(writer, value, depth - 1);
}

static int
put_property(Writer *writer, PyObject *value, char kind)
{
    long long number;
    if (kind == 's') {
        return put_text(writer, value, 1);
    }
    if (kind == 't') {
        return PyDict_CheckExact(value) ? put_items(writer, value, DEPTH_MAX) : -1;
    }
    if (!is_integer(value, &number) || number < 0 || (kind == '1' && number > 255)) {
        return -1;
    }
    return put_number(writer, (uint64_t)number, (size_t)(kind - '0'));
}

static PyObject *
write_properties(PyObject *self, PyObject *args)
{
    PyObject *values, *size;
    long long body_size;
    if (!PyArg_ParseTuple(args, "O!O", &PyTuple_Type, &values, &size)) {
        return NULL;
    }
    if (PyTuple_Size(values) != PROPERTIES || !is_integer(size, &body_size) || body_size < 0) {
        return or_none(NULL);
    }
    Writer writer;
    writer.size = HEADER_MIN;
    unsigned flags = 0;
    for (int i = 0; i < PROPERTIES; i++) {
        PyObject *value = PyTuple_GetItem(values, i);
        if (value != Py_None) {
            flags |= 0x8000 >> i;
            if (put_property(&writer, value, KINDS[i]) < 0) {
                return or_none(NULL);
            }
        }
    }
    set_number(writer.octets, 60 << 16, 4);
    set_number(writer.octets + 4, (uint64_t)body_size, 8);
    set_number(writer.octets + 12, flags, 2);
    return PyBytes_FromStringAndSize((const char *)writer.octets, (Py_ssize_t)writer.size);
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
