/* Optional C versions of the two loops over published bytes: parsing entries, and CRC-32.

   `take_entries` reads untrusted input. It handles only frames in which every entry is valid. For
   any other frame it returns None, and the loop in codec.py finds out what is wrong.

   Like amqp/messages.c, this module uses only the stable ABI, and no Py_RETURN_ macro. It also
   avoids argument formats with a length: when compiled with the headers of Python 3.13 or later,
   they fail on 3.11 and 3.12. */

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <stdint.h>
#include <string.h>

enum { ID_SIZE = 8, LENGTH_SIZE = 4, BATCH_HEADER_SIZE = 11, BATCH_FLAG = 0x80 };

static uint64_t
read_number(const uint8_t *data, int size)
{
    uint64_t value = 0;
    for (int i = 0; i < size; i++) {
        value = value << 8 | data[i];
    }
    return value;
}

static PyObject *
take_entries(PyObject *self, PyObject *args)
{
    PyObject *bytes;
    Py_ssize_t offset, end, count;
    unsigned long long size_max, uncompressed_max, messages = 0;
    if (!PyArg_ParseTuple(args, "SnnnKK", &bytes, &offset, &end, &count, &size_max,
                          &uncompressed_max)) {
        return NULL;
    }
    const uint8_t *data = (const uint8_t *)PyBytes_AsString(bytes);
    Py_ssize_t length = PyBytes_Size(bytes);
    if (offset < 0 || offset > end || end > length || count < 0
        || count > (end - offset) / (ID_SIZE + LENGTH_SIZE)) {
        return Py_NewRef(Py_None);
    }
    uint64_t remaining = end - offset - count * ID_SIZE; /* bytes of the entries not yet copied */
    PyObject *ids = PyBytes_FromStringAndSize(NULL, count * ID_SIZE);
    PyObject *entries = ids == NULL ? NULL : PyBytes_FromStringAndSize(NULL, remaining);
    if (entries == NULL) {
        Py_XDECREF(ids);
        return NULL;
    }
    char *id_dest = PyBytes_AsString(ids), *entry_dest = PyBytes_AsString(entries);
    for (data += offset; count && remaining >= LENGTH_SIZE; count--) {
        const uint8_t *entry = data + ID_SIZE;
        uint64_t size, entry_messages = 1;
        if (entry[0] & BATCH_FLAG) {
            if (remaining < BATCH_HEADER_SIZE || read_number(entry + 3, 4) > uncompressed_max) {
                break;
            }
            entry_messages = read_number(entry + 1, 2);
            size = BATCH_HEADER_SIZE + read_number(entry + 7, 4);
        }
        else {
            size = LENGTH_SIZE + read_number(entry, LENGTH_SIZE);
            if (size - LENGTH_SIZE > size_max) {
                break;
            }
        }
        if (!entry_messages || size > remaining) {
            break;
        }
        memcpy(id_dest, data, ID_SIZE);
        memcpy(entry_dest, entry, size);
        id_dest += ID_SIZE;
        entry_dest += size;
        remaining -= size;
        messages += entry_messages;
        data = entry + size;
    }
    PyObject *result =
        count || remaining ? Py_NewRef(Py_None) : Py_BuildValue("OOK", ids, entries, messages);
    Py_DECREF(ids);
    Py_DECREF(entries);
    return result;
}

#if defined(__x86_64__) && defined(__GNUC__)
#include <wmmintrin.h>

/* CRC-32 by carry-less multiplication, which is several times as fast as zlib's tables.
   To fold a block means to replace it with a later block that has the same effect on the checksum.
   The factors are powers of x modulo the polynomial, for distances of 64 and of 16 bytes. */

#define LOAD(offset) _mm_loadu_si128((const __m128i *)(offset))
#define FOLD(block, factors, onto) \
    (_mm_clmulepi64_si128(block, factors, 0x00) ^ _mm_clmulepi64_si128(block, factors, 0x11) \
     ^ (onto))

static uint32_t
crc32_bitwise(uint32_t state, const uint8_t *data, size_t size)
{
    while (size--) {
        state ^= *data++;
        for (int bit = 0; bit < 8; bit++) {
            state = state >> 1 ^ (-(state & 1) & 0xEDB88320);
        }
    }
    return state;
}

__attribute__((target("pclmul"))) static uint32_t
crc32_folded(uint32_t state, const uint8_t *data, size_t size)
{
    if (size >= 64) {
        const __m128i by_64 = _mm_set_epi64x(0x1C6E41596, 0x154442BD4);
        const __m128i by_16 = _mm_set_epi64x(0x0CCAA009E, 0x1751997D0);
        __m128i a = LOAD(data) ^ _mm_cvtsi32_si128((int)state);
        __m128i b = LOAD(data + 16), c = LOAD(data + 32), d = LOAD(data + 48);
        for (data += 64, size -= 64; size >= 64; data += 64, size -= 64) {
            a = FOLD(a, by_64, LOAD(data));
            b = FOLD(b, by_64, LOAD(data + 16));
            c = FOLD(c, by_64, LOAD(data + 32));
            d = FOLD(d, by_64, LOAD(data + 48));
        }
        a = FOLD(a, by_16, b);
        a = FOLD(a, by_16, c);
        a = FOLD(a, by_16, d);
        for (; size >= 16; data += 16, size -= 16) {
            a = FOLD(a, by_16, LOAD(data));
        }
        state = crc32_bitwise(0, (const uint8_t *)&a, sizeof a);
    }
    return crc32_bitwise(state, data, size);
}

static PyObject *
checksum(PyObject *self, PyObject *args)
{
    PyObject *bytes;
    unsigned int value;
    if (!PyArg_ParseTuple(args, "SI", &bytes, &value)) {
        return NULL;
    }
    const uint8_t *data = (const uint8_t *)PyBytes_AsString(bytes);
    return PyLong_FromUnsignedLong(~crc32_folded(~value, data, PyBytes_Size(bytes)));
}

static PyMethodDef pclmul_functions[] = {{"crc32", checksum, METH_VARARGS, NULL}, {0}};
#endif

/* Add `crc32` to the module: the function above if the CPU supports it, and zlib's otherwise. */
static int
exec_module(PyObject *self)
{
#if defined(__x86_64__) && defined(__GNUC__)
    if (__builtin_cpu_supports("pclmul")) {
        return PyModule_AddFunctions(self, pclmul_functions);
    }
#endif
    PyObject *zlib = PyImport_ImportModule("zlib");
    PyObject *crc32 = zlib == NULL ? NULL : PyObject_GetAttrString(zlib, "crc32");
    int result = PyModule_AddObjectRef(self, "crc32", crc32);
    Py_XDECREF(crc32);
    Py_XDECREF(zlib);
    return result;
}

static PyMethodDef functions[] = {{"take_entries", take_entries, METH_VARARGS, NULL}, {0}};
static PyModuleDef_Slot slots[] = {{Py_mod_exec, (void *)exec_module}, {0}};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "leveret.protocols.stream._entries",
    .m_methods = functions,
    .m_slots = slots,
};

PyMODINIT_FUNC
PyInit__entries(void)
{
    return PyModuleDef_Init(&definition);
}
