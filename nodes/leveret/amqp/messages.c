/* Optional C versions of the functions in messages.py.

   The input is untrusted. Only `parse_frame` decides whether a frame lies completely within the
   chunk, and all other code reads only within the payload that it returns. Parsing stops at
   anything unusual or invalid. The caller continues from there in Python, which raises the errors.

   Only the stable ABI is used, so that one compiled module works on every Python from 3.11 on.
   Py_RETURN_TRUE and Py_RETURN_FALSE would break that: with a newer Python's headers, they skip
   the reference count increment that 3.11 needs. */

#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <stdint.h>
#include <string.h>

enum { METHOD = 1, HEADER = 2, BODY = 3, FRAME_END = 0xCE };
enum { PUBLISH = 60 << 16 | 40, DELIVER = 60 << 16 | 60, ACK = 60 << 16 | 80 };
enum { HEADERS_OR_REPLY_TO = 1 << 13 | 1 << 9, COPIED_BODY_BYTES_MAX = 32 * 1024 };

/* A class from events.py, with its slot descriptors in the order of its arguments. */
typedef struct {
    PyObject *type;
    PyObject *slots[7];
} EventClass;

typedef struct {
    EventClass publish, delivery, ack;
    descrsetfunc set_slot;
} ModuleState;

typedef struct {
    const uint8_t *data;
    uint64_t size;
} Span;

typedef struct {
    int kind;
    unsigned channel;
    Span payload;
    uint64_t end;
} Frame;

static uint64_t
read_number(const uint8_t *data, int size)
{
    uint64_t value = 0;
    for (int i = 0; i < size; i++) {
        value = value << 8 | data[i];
    }
    return value;
}

static uint8_t *
write_number(uint8_t *dest, uint64_t value, int size)
{
    for (int i = size; i--; value >>= 8) {
        dest[i] = (uint8_t)value;
    }
    return dest + size;
}

static uint8_t *
write_bytes(uint8_t *dest, const uint8_t *data, uint64_t size)
{
    memcpy(dest, data, size);
    return dest + size;
}

static uint8_t *
write_frame_header(uint8_t *dest, int kind, unsigned channel, uint64_t size)
{
    *dest = (uint8_t)kind;
    return write_number(write_number(dest + 1, channel, 2), size, 4);
}

/* Parse the frame at `offset`. Return 0 unless it is complete, valid and within the size limit. */
static int
parse_frame(Span chunk, uint64_t offset, uint64_t payload_max, Frame *frame)
{
    if (chunk.size - offset < 8) {
        return 0;
    }
    const uint8_t *head = chunk.data + offset;
    uint64_t size = read_number(head + 3, 4);
    if (size > payload_max || size > chunk.size - offset - 8 || head[7 + size] != FRAME_END) {
        return 0;
    }
    *frame =
        (Frame){head[0], (unsigned)read_number(head + 1, 2), {head + 7, size}, offset + 8 + size};
    return 1;
}

/* Return whether `route` consists of exactly two shortstrs: the exchange and the routing key. */
static int
is_route(Span route)
{
    if (route.size < 2) {
        return 0;
    }
    uint64_t key_offset = 1 + (uint64_t)route.data[0];
    return key_offset < route.size && key_offset + 1 + route.data[key_offset] == route.size;
}

/* The same as `properties.is_well_formed`. */
static int
is_well_formed(Span header)
{
    /* The type of each property, from the highest flag down: s is a shortstr, t a table, and a
       digit a number of that many bytes. */
    static const char property_types[] = "sst11ssss8ssss";
    if (header.size < 14) {
        return 0;
    }
    unsigned flags = (unsigned)read_number(header.data + 12, 2);
    if (flags & 3) {
        return 0;
    }
    uint64_t offset = 14;
    for (int i = 0; property_types[i]; i++) {
        if (!(flags & 0x8000 >> i)) {
            continue;
        }
        if (property_types[i] == 's') {
            if (offset >= header.size) {
                return 0;
            }
            offset += 1 + (uint64_t)header.data[offset];
        }
        else if (property_types[i] == 't') {
            if (offset + 4 > header.size) {
                return 0;
            }
            offset += 4 + read_number(header.data + offset, 4);
        }
        else {
            offset += (uint64_t)(property_types[i] - '0');
        }
    }
    return offset == header.size;
}

/* Return a borrowed bytes object equal to `wanted`, reusing `*cache` if it matches. Consecutive
   messages usually have the same route, so this saves allocations. */
static PyObject *
cached_bytes(PyObject **cache, Span wanted)
{
    if (*cache != NULL && (uint64_t)PyBytes_Size(*cache) == wanted.size
        && memcmp(PyBytes_AsString(*cache), wanted.data, wanted.size) == 0) {
        return *cache;
    }
    Py_XDECREF(*cache);
    *cache = PyBytes_FromStringAndSize((const char *)wanted.data, (Py_ssize_t)wanted.size);
    return *cache;
}

/* The same as `records.encode_record`. */
static PyObject *
encode_record(Span route, Span header, Span body)
{
    PyObject *record =
        PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(6 + route.size + header.size + body.size));
    if (record == NULL) {
        return NULL;
    }
    uint8_t *dest = (uint8_t *)PyBytes_AsString(record);
    for (int i = 0; i < 2; i++) {
        *dest++ = (uint8_t)(route.size >> 8 * i);
    }
    dest = write_bytes(dest, route.data, route.size);
    for (int i = 0; i < 4; i++) {
        *dest++ = (uint8_t)(header.size >> 8 * i);
    }
    write_bytes(write_bytes(dest, header.data, header.size), body.data, body.size);
    return record;
}

/* Find the parts of a stored message. Return 0 if they don't fit into it. */
static int
parse_record(Span stored, Span *route, Span *header, Span *body)
{
    if (stored.size < 6) {
        return 0;
    }
    *route = (Span){stored.data + 2, stored.data[0] | (stored.data[1] & 0x7F) << 8};
    if (stored.size < 6 + route->size) {
        return 0;
    }
    const uint8_t *size = route->data + route->size;
    *header = (Span){size + 4, size[0] | size[1] << 8 | size[2] << 16 | (uint64_t)size[3] << 24};
    if (stored.size - 6 - route->size < header->size) {
        return 0;
    }
    *body = (Span){header->data + header->size, stored.size - 6 - route->size - header->size};
    return 1;
}

/* Build an event from `values` and append it. Steals their references; a NULL value is an error. */
static int
append_event(ModuleState *module, PyObject *events, EventClass *event_class, PyObject *type,
             int count, PyObject **values)
{
    int failed = 0;
    for (int i = 0; i < count; i++) {
        failed |= values[i] == NULL;
    }
    PyObject *event = failed ? NULL : PyType_GenericAlloc((PyTypeObject *)type, 0);
    failed = event == NULL;
    for (int i = 0; i < count; i++) {
        failed = failed || module->set_slot(event_class->slots[i], event, values[i]) < 0;
        Py_XDECREF(values[i]);
    }
    failed = failed || PyList_Append(events, event) < 0;
    Py_XDECREF(event);
    return failed ? -1 : 0;
}

static PyObject *
take_messages(PyObject *self, PyObject *const *args, Py_ssize_t count)
{
    ModuleState *module = PyModule_GetState(self);
    if (count != 7 || !PyBytes_Check(args[0]) || !PyList_Check(args[2])
        || !(args[4] == Py_None || args[4] == module->publish.type
             || (PyType_Check(args[4])
                 && PyType_IsSubtype((PyTypeObject *)args[4],
                                     (PyTypeObject *)module->delivery.type)))) {
        PyErr_SetString(PyExc_TypeError, "take_messages: wrong arguments");
        return NULL;
    }
    Span chunk = {(const uint8_t *)PyBytes_AsString(args[0]), (uint64_t)PyBytes_Size(args[0])};
    uint64_t offset = PyLong_AsUnsignedLongLong(args[1]);
    PyObject *events = args[2], *idle_channels = args[3], *type = args[4];
    uint64_t payload_max = PyLong_AsUnsignedLongLong(args[5]);
    uint64_t body_max = PyLong_AsUnsignedLongLong(args[6]);
    if (PyErr_Occurred()) {
        return NULL;
    }
    if (offset > chunk.size) {
        PyErr_SetString(PyExc_ValueError, "take_messages: beyond the end");
        return NULL;
    }
    uint64_t wanted = type == module->publish.type ? PUBLISH : DELIVER;
    PyObject *channel_object = NULL, *route = NULL, *header = NULL, *tag = NULL;
    unsigned channel = 0;
    int failed = 0;
    Frame method, head, body;
    while (!failed && parse_frame(chunk, offset, payload_max, &method) && method.kind == METHOD
           && method.payload.size >= 9) {
        if (channel_object == NULL || method.channel != channel) {
            Py_XDECREF(channel_object);
            channel = method.channel;
            channel_object = PyLong_FromUnsignedLong(channel);
            int is_idle =
                channel_object == NULL ? -1 : PySet_Contains(idle_channels, channel_object);
            failed = is_idle < 0;
            if (is_idle < 1) {
                break;
            }
        }
        const uint8_t *arguments = method.payload.data + 4;
        uint64_t remaining = method.payload.size - 4, id = read_number(method.payload.data, 4);
        if (id == ACK && remaining == 9) {
            PyObject *values[] = {
                Py_NewRef(channel_object),
                PyLong_FromUnsignedLongLong(read_number(arguments, 8)),
                PyBool_FromLong(arguments[8] & 1),
            };
            failed = append_event(module, events, &module->ack, module->ack.type, 3, values) < 0;
            offset = method.end;
            continue;
        }
        if (type == Py_None || id != wanted || !parse_frame(chunk, method.end, payload_max, &head)
            || !parse_frame(chunk, head.end, payload_max, &body) || head.kind != HEADER
            || body.kind != BODY || head.channel != channel || body.channel != channel
            || !is_well_formed(head.payload) || read_number(head.payload.data, 4) != 60 << 16
            || read_number(head.payload.data + 4, 8) != body.payload.size || body.payload.size == 0
            || body.payload.size > body_max) {
            break;
        }
        Span route_span, consumer = {arguments, 0};
        if (id == PUBLISH) {
            route_span = (Span){arguments + 2, remaining - 3};
        }
        else {
            consumer = (Span){arguments + 1, arguments[0]};
            if (remaining < consumer.size + 10) {
                break;
            }
            route_span = (Span){arguments + consumer.size + 10, remaining - consumer.size - 10};
        }
        if (!is_route(route_span)) {
            break;
        }
        PyObject *shared_route = Py_XNewRef(cached_bytes(&route, route_span));
        if (id == PUBLISH) {
            int bits = arguments[remaining - 1];
            PyObject *values[] = {
                Py_NewRef(channel_object),
                shared_route,
                PyBool_FromLong(bits & 1),
                PyBool_FromLong(bits & 2),
                encode_record(route_span, head.payload, body.payload),
            };
            failed = append_event(module, events, &module->publish, type, 5, values) < 0;
        }
        else {
            const uint8_t *delivery = consumer.data + consumer.size;
            PyObject *values[] = {
                Py_NewRef(channel_object),
                Py_XNewRef(cached_bytes(&tag, consumer)),
                PyLong_FromUnsignedLongLong(read_number(delivery, 8)),
                PyBool_FromLong(delivery[8] & 1),
                shared_route,
                Py_XNewRef(cached_bytes(&header, head.payload)),
                PyBytes_FromStringAndSize((const char *)body.payload.data,
                                          (Py_ssize_t)body.payload.size),
            };
            failed = append_event(module, events, &module->delivery, type, 7, values) < 0;
        }
        offset = body.end;
    }
    Py_XDECREF(channel_object);
    Py_XDECREF(route);
    Py_XDECREF(header);
    Py_XDECREF(tag);
    return failed ? NULL : PyLong_FromUnsignedLongLong(offset);
}

/* Encode a delivery's frames. Return NULL with no exception if the record or its size is
   unusual. */
static PyObject *
encode_delivery(unsigned channel, Span consumer, uint64_t tag, int redelivered, Span stored,
                uint64_t frame_max)
{
    Span route, header, body;
    if (!parse_record(stored, &route, &header, &body) || body.size == 0
        || body.size > COPIED_BODY_BYTES_MAX || body.size + 8 > frame_max) {
        return NULL;
    }
    uint64_t method_size = consumer.size + 9 + route.size;
    PyObject *frames = PyBytes_FromStringAndSize(
        NULL, (Py_ssize_t)(method_size + header.size + body.size + 24));
    if (frames == NULL) {
        return NULL;
    }
    uint8_t *dest = (uint8_t *)PyBytes_AsString(frames);
    dest = write_bytes(write_frame_header(dest, METHOD, channel, method_size), consumer.data,
                       consumer.size);
    dest = write_number(write_number(dest, tag, 8), (uint64_t)redelivered, 1);
    dest = write_number(write_bytes(dest, route.data, route.size), FRAME_END, 1);
    dest = write_frame_header(dest, HEADER, channel, header.size);
    dest = write_number(write_bytes(dest, header.data, header.size), FRAME_END, 1);
    dest = write_frame_header(dest, BODY, channel, body.size);
    write_number(write_bytes(dest, body.data, body.size), FRAME_END, 1);
    return frames;
}

static PyObject *
frame_delivery(PyObject *self, PyObject *const *args, Py_ssize_t count)
{
    if (count != 7 || !PyBytes_Check(args[2])) {
        PyErr_SetString(PyExc_TypeError, "frame_delivery: wrong arguments");
        return NULL;
    }
    unsigned channel = (unsigned)PyLong_AsUnsignedLong(args[1]);
    Span consumer = {(const uint8_t *)PyBytes_AsString(args[2]), (uint64_t)PyBytes_Size(args[2])};
    uint64_t tag = PyLong_AsUnsignedLongLong(args[3]);
    int redelivered = PyObject_IsTrue(args[4]);
    uint64_t frame_max = PyLong_AsUnsignedLongLong(args[6]);
    Py_buffer record;
    if (PyErr_Occurred() || PyObject_GetBuffer(args[5], &record, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    Span stored = {record.buf, (uint64_t)record.len};
    PyObject *frames = encode_delivery(channel, consumer, tag, redelivered, stored, frame_max);
    PyBuffer_Release(&record);
    int failed = frames == NULL ? PyErr_Occurred() != NULL : PyList_Append(args[0], frames) < 0;
    PyObject *result = failed ? NULL : PyBool_FromLong(frames != NULL);
    Py_XDECREF(frames);
    return result;
}

static PyObject *
summarize_records(PyObject *self, PyObject *const *args, Py_ssize_t count)
{
    if (count != 2 || !PyList_Check(args[0]) || !PyTuple_Check(args[1])
        || PyTuple_Size(args[1]) > 32) {
        PyErr_SetString(PyExc_TypeError, "summarize_records: wrong arguments");
        return NULL;
    }
    unsigned long long flags = 0, found = 0, body_bytes = 0, smallest = 0, largest = 0;
    for (Py_ssize_t i = 0; i < PyList_Size(args[0]); i++) {
        char *data;
        Py_ssize_t size;
        Span route, header, body;
        if (PyBytes_AsStringAndSize(PyList_GetItem(args[0], i), &data, &size) < 0) {
            return NULL;
        }
        if (!parse_record((Span){(const uint8_t *)data, (uint64_t)size}, &route, &header, &body)
            || header.size < 14) {
            PyErr_SetString(PyExc_ValueError, "summarize_records: not a stored message");
            return NULL;
        }
        uint64_t own_flags = read_number(header.data + 12, 2);
        for (Py_ssize_t j = own_flags & HEADERS_OR_REPLY_TO ? PyTuple_Size(args[1]) : 0; j--;) {
            if (PyBytes_AsStringAndSize(PyTuple_GetItem(args[1], j), &data, &size) < 0) {
                return NULL;
            }
            if (!(found >> j & 1) && memmem(header.data, header.size, data, (size_t)size)) {
                found |= 1ULL << j;
            }
        }
        flags |= own_flags;
        body_bytes += body.size;
        smallest = i == 0 || body.size < smallest ? body.size : smallest;
        largest = body.size > largest ? body.size : largest;
    }
    return Py_BuildValue("KKKKK", flags, found, body_bytes, smallest, largest);
}

static int
load_event_class(ModuleState *module, PyObject *events, const char *name, EventClass *event_class,
                 const char *const *slots)
{
    event_class->type = PyObject_GetAttrString(events, name);
    for (int i = 0; event_class->type != NULL && slots[i] != NULL; i++) {
        event_class->slots[i] = PyObject_GetAttrString(event_class->type, slots[i]);
        if (event_class->slots[i] == NULL) {
            return -1;
        }
        module->set_slot =
            (descrsetfunc)PyType_GetSlot(Py_TYPE(event_class->slots[i]), Py_tp_descr_set);
    }
    return event_class->type == NULL || module->set_slot == NULL ? -1 : 0;
}

static int
exec_module(PyObject *self)
{
    static const char *const publish[] = {"channel", "route", "mandatory", "immediate", "record",
                                          NULL};
    static const char *const delivery[] = {"channel", "consumer_tag", "delivery_tag",
                                           "redelivered", "route", "header", "body", NULL};
    static const char *const ack[] = {"channel", "delivery_tag", "multiple", NULL};
    ModuleState *module = PyModule_GetState(self);
    PyObject *events = PyImport_ImportModule("leveret.amqp.events");
    int failed = events == NULL
                 || load_event_class(module, events, "Publish", &module->publish, publish) < 0
                 || load_event_class(module, events, "Delivery", &module->delivery, delivery) < 0
                 || load_event_class(module, events, "Ack", &module->ack, ack) < 0;
    Py_XDECREF(events);
    return failed ? -1 : 0;
}

static PyMethodDef functions[] = {
    {"take_messages", (PyCFunction)(void (*)(void))take_messages, METH_FASTCALL, NULL},
    {"frame_delivery", (PyCFunction)(void (*)(void))frame_delivery, METH_FASTCALL, NULL},
    {"summarize_records", (PyCFunction)(void (*)(void))summarize_records, METH_FASTCALL, NULL},
    {0},
};

/* The module keeps its class references, since it lives as long as the process. */
static PyModuleDef_Slot slots[] = {{Py_mod_exec, (void *)exec_module}, {0}};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "leveret.amqp._messages",
    .m_size = sizeof(ModuleState),
    .m_methods = functions,
    .m_slots = slots,
};

PyMODINIT_FUNC
PyInit__messages(void)
{
    return PyModuleDef_Init(&definition);
}
