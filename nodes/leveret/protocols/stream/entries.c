/* The two loops over published bytes in C, for installations that have a compiled copy.

   `take_entries` reads bytes that come from a stranger. It handles only frames in which every entry
   is valid. For any other frame it returns None, and the loop in codec.py finds out what is wrong.

   Like amqp/messages.c, this module uses only the stable ABI, and no Py_RETURN_ macro. Nor does
   it use an argument format with a length: compiled with the headers of Python 3.13 or later, those
   fail on 3.11 and 3.12. */

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <stdint.h>
#include <string.h>

enum { ID = 8, SIZE = 4, BATCH = 11, IS_BATCH = 0x80 };

static uint64_t
number(const uint8_t *octets, int size)
{
    uint64_t value = 0;
    for (int i = 0; i < size; i++) {
        value = value << 8 | octets[i];
    }
    return value;
}

static PyObject *
take_entries(PyObject *self, PyObject *args)
{
    PyObject *bytes;
    Py_ssize_t at, end, count;
    unsigned long long size_max, uncompressed_max, messages = 0;
    if (!PyArg_ParseTuple(args, "SnnnKK", &bytes, &at, &end, &count, &size_max,
                          &uncompressed_max)) {
        return NULL;
    }
    const uint8_t *data = (const uint8_t *)PyBytes_AsString(bytes);
    Py_ssize_t length = PyBytes_Size(bytes);
    if (at < 0 || at > end || end > length || count < 0 || count > (end - at) / (ID + SIZE)) {
        return Py_NewRef(Py_None);
    }
    uint64_t room = end - at - count * ID; /* for the entries that are still to come */
    PyObject *ids = PyBytes_FromStringAndSize(NULL, count * ID);
    PyObject *entries = ids == NULL ? NULL : PyBytes_FromStringAndSize(NULL, room);
    if (entries == NULL) {
        Py_XDECREF(ids);
        return NULL;
    }
    char *to_id = PyBytes_AsString(ids), *to_entry = PyBytes_AsString(entries);
    for (data += at; count && room >= SIZE; count--) {
        const uint8_t *entry = data + ID;
        uint64_t size, inside = 1;
        if (entry[0] & IS_BATCH) {
            if (room < BATCH || number(entry + 3, 4) > uncompressed_max) {
                break;
            }
            inside = number(entry + 1, 2);
            size = BATCH + number(entry + 7, 4);
        } else {
            size = SIZE + number(entry, SIZE);
            if (size - SIZE > size_max) {
                break;
            }
        }
        if (!inside || size > room) {
            break;
        }
        memcpy(to_id, data, ID);
        memcpy(to_entry, entry, size);
        to_id += ID;
        to_entry += size;
        room -= size;
        messages += inside;
        data = entry + size;
    }
    PyObject *found =
        count || room ? Py_NewRef(Py_None) : Py_BuildValue("OOK", ids, entries, messages);
    Py_DECREF(ids);
    Py_DECREF(entries);
    return found;
}

#if defined(__x86_64__) && defined(__GNUC__)
#include <wmmintrin.h>

/* CRC-32 by carry-less multiplication, which is several times as fast as zlib's tables.
   To fold a block means to replace it with a later block that has the same effect on the checksum.
   The factors are powers of x modulo the polynomial, for distances of 64 and of 16 bytes. */

#define LOAD(at) _mm_loadu_si128((const __m128i *)(at))
#define FOLD(block, by, onto) \
    (_mm_clmulepi64_si128(block, by, 0x00) ^ _mm_clmulepi64_si128(block, by, 0x11) ^ (onto))

static uint32_t
bit_by_bit(uint32_t state, const uint8_t *data, size_t size)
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
folded(uint32_t state, const uint8_t *data, size_t size)
{
    if (size >= 64) {
        const __m128i far = _mm_set_epi64x(0x1C6E41596, 0x154442BD4);
        const __m128i near = _mm_set_epi64x(0x0CCAA009E, 0x1751997D0);
        __m128i a = LOAD(data) ^ _mm_cvtsi32_si128((int)state);
        __m128i b = LOAD(data + 16), c = LOAD(data + 32), d = LOAD(data + 48);
        for (data += 64, size -= 64; size >= 64; data += 64, size -= 64) {
            a = FOLD(a, far, LOAD(data));
            b = FOLD(b, far, LOAD(data + 16));
            c = FOLD(c, far, LOAD(data + 32));
            d = FOLD(d, far, LOAD(data + 48));
        }
        a = FOLD(a, near, b);
        a = FOLD(a, near, c);
        a = FOLD(a, near, d);
        for (; size >= 16; data += 16, size -= 16) {
            a = FOLD(a, near, LOAD(data));
        }
        state = bit_by_bit(0, (const uint8_t *)&a, sizeof a);
    }
    return bit_by_bit(state, data, size);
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
    return PyLong_FromUnsignedLong(~folded(~value, data, PyBytes_Size(bytes)));
}

static PyMethodDef with_pclmul[] = {{"crc32", checksum, METH_VARARGS, NULL}, {0}};
#endif

/* Adds `crc32`: the function above if the processor can run it, and zlib's otherwise. */
static int
start(PyObject *self)
{
#if defined(__x86_64__) && defined(__GNUC__)
    if (__builtin_cpu_supports("pclmul")) {
        return PyModule_AddFunctions(self, with_pclmul);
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
static PyModuleDef_Slot slots[] = {{Py_mod_exec, (void *)start}, {0}};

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
