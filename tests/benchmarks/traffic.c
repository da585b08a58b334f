/* The benchmark's publishers and consumers, in one thread. `traffic.py` opens their connections,
 * and calls `run`. The client is in C so that its own CPU time doesn't hide the broker's. */

#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

enum { METHOD = 1, HEADER = 2, BODY = 3, FRAME_OVERHEAD = 8, FRAME_END = 0xCE };
enum { DELIVER = 60 << 16 | 60, ACK = 60 << 16 | 80, BLOCKED = 10 << 16 | 60, UNBLOCKED };
enum { BUFFER_BYTES = 1 << 20, WRITE_BYTES = 1 << 18, MAX_WINDOW = 1 << 16, ID_DIGITS = 16 };
enum { CLOSED = -1, REFUSED = -2 };

/* The frames of one message. The ID and the time are filled in for each copy. */
typedef struct {
    const char *frames;
    int64_t size, id_offset, time_offset;
} Template;

typedef struct {
    int64_t count, capacity;
    float *milliseconds;
} Latencies;

/* The same fields as `Plan` in `traffic.py`. */
typedef struct {
    int64_t publisher_count, consumer_count;
    const int *sockets; /* the publishers first */
    int64_t template_count;
    const Template *templates;
    int64_t window, rate, acks, acks_multiple, writes_singly, is_nats;
    double seconds;
    int64_t sent;
    Latencies confirms, deliveries;
} Plan;

typedef struct {
    int socket, is_waiting_to_write;
    char *input, *output;
    int64_t input_size, output_size, output_start;
    /* A publisher's state. `sent_at` is 0 for a confirmed message. */
    int64_t sent, unconfirmed, oldest, next_template;
    double *sent_at;
    /* A consumer's state. */
    uint64_t tag, unacked_tag, body_size, body_received;
} Client;

static int poller;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static uint32_t read32(const char *at) {
    uint32_t value;
    memcpy(&value, at, sizeof value);
    return be32toh(value);
}

static uint64_t read64(const char *at) { return (uint64_t)read32(at) << 32 | read32(at + 4); }

static void record(Latencies *latencies, double seconds) {
    latencies->milliseconds[latencies->count++ % latencies->capacity] = seconds * 1e3;
}

static void record_delivery(Plan *plan, const char *body, double time) {
    double sent_at;
    memcpy(&sent_at, body, sizeof sent_at);
    record(&plan->deliveries, time - sent_at);
}

static void flush(Client *client) {
    int64_t size = client->output_size - client->output_start;
    if (size) {
        ssize_t sent =
            send(client->socket, client->output + client->output_start, size, MSG_NOSIGNAL);
        client->output_start += sent > 0 ? sent : 0;
    }
    int is_waiting = client->output_start < client->output_size;
    if (!is_waiting) client->output_start = client->output_size = 0;
    if (is_waiting != client->is_waiting_to_write) {
        struct epoll_event event = {EPOLLIN | (is_waiting ? EPOLLOUT : 0), {.ptr = client}};
        epoll_ctl(poller, EPOLL_CTL_MOD, client->socket, &event);
        client->is_waiting_to_write = is_waiting;
    }
}

static int can_publish(const Plan *plan, const Client *client) {
    return !client->is_waiting_to_write && (!plan->window || client->unconfirmed < plan->window);
}

/* Publish up to `limit` messages. Publisher n uses every template whose index is n modulo the
 * number of publishers, or shares one if there are too few. */
static void publish(Plan *plan, Client *client, int64_t limit) {
    double time = now();
    for (; limit > 0 && can_publish(plan, client); limit--) {
        const Template *template = &plan->templates[client->next_template % plan->template_count];
        client->next_template += plan->publisher_count;
        char *frames = memcpy(client->output + client->output_size, template->frames, template->size);
        client->output_size += template->size;
        memcpy(frames + template->time_offset, &time, sizeof time);
        plan->sent++;
        for (int digit = 0; template->id_offset && digit < ID_DIGITS; digit++)
            frames[template->id_offset + digit] = "0123456789abcdef"[plan->sent >> 4 * digit & 15];
        client->sent_at[++client->sent % MAX_WINDOW] = time;
        client->unconfirmed++;
        if (plan->writes_singly || client->output_size >= WRITE_BYTES) flush(client);
    }
    flush(client);
}

static void confirm(Plan *plan, Client *client, int64_t last, int is_multiple, double time) {
    for (int64_t tag = is_multiple ? client->oldest : last; tag <= last; tag++) {
        double *sent_at = &client->sent_at[tag % MAX_WINDOW];
        if (!*sent_at) continue;
        record(&plan->confirms, time - *sent_at);
        *sent_at = 0;
        client->unconfirmed--;
    }
    while (client->oldest <= client->sent && !client->sent_at[client->oldest % MAX_WINDOW])
        client->oldest++;
}

static void acknowledge(const Plan *plan, Client *client) {
    char frame[] = {METHOD, 0, 1, 0, 0, 0, 13, 0, 60, 0, 80, [19] = plan->acks_multiple, FRAME_END};
    uint64_t tag = htobe64(client->unacked_tag);
    memcpy(frame + 11, &tag, sizeof tag);
    memcpy(client->output + client->output_size, frame, sizeof frame);
    client->output_size += sizeof frame;
    client->unacked_tag = 0;
    if (plan->writes_singly) flush(client);
}

/* Return 0, or the class and method ID of a method that the benchmark doesn't expect. */
static int handle_frame(Plan *plan, Client *client, const char *frame, double time) {
    const char *payload = frame + 7;
    if (frame[0] == METHOD) {
        uint32_t method = read32(payload);
        if (method == DELIVER) client->tag = read64(payload + 5 + (uint8_t)payload[4]);
        else if (method == ACK) confirm(plan, client, read64(payload + 4), payload[12] & 1, time);
        else if (method != BLOCKED && method != UNBLOCKED) return method;
    } else if (frame[0] == HEADER) {
        client->body_size = read64(payload + 4);
        client->body_received = 0;
    } else if (frame[0] == BODY) {
        if (!client->body_received) record_delivery(plan, payload, time);
        client->body_received += read32(frame + 3);
        if (client->body_received == client->body_size && plan->acks) {
            client->unacked_tag = client->tag;
            if (!plan->acks_multiple) acknowledge(plan, client);
        }
    }
    return 0;
}

static void acknowledge_nats(const Plan *plan, Client *client, const char *subject) {
    client->output_size +=
        sprintf(client->output + client->output_size, "PUB %s 0\r\n\r\n", subject);
    if (plan->writes_singly) flush(client);
}

/* Return the start of the first incomplete line or message, or NULL after an error. A delivery
 * begins with "MSG subject id reply-subject size". Confirms come in order, without a reply subject. */
static char *handle_nats(Plan *plan, Client *client, char *line, char *end, double time) {
    const char *unacked = NULL;
    for (char *next; (next = memchr(line, '\n', end - line)); line = next + 1) {
        if (line[0] == '-') return NULL;
        if (line[0] == 'P')
            client->output_size += sprintf(client->output + client->output_size, "PONG\r\n");
        if (line[0] != 'M') continue;
        char *body = next + 1, *size = memrchr(line, ' ', next - line);
        char *reply_subject = memchr(line, '$', next - line);
        if ((next = body + atoi(size) + 1) >= end) break;
        if (reply_subject) {
            record_delivery(plan, body, time);
            *size = 0;
            if (plan->acks_multiple) unacked = reply_subject;
            else acknowledge_nats(plan, client, reply_subject);
        } else if (memmem(body, next - body, "error", 5)) return NULL;
        else confirm(plan, client, client->oldest, 0, time);
    }
    if (unacked) acknowledge_nats(plan, client, unacked);
    return line;
}

static int receive(Plan *plan, Client *client) {
    ssize_t size = recv(
        client->socket, client->input + client->input_size, BUFFER_BYTES - client->input_size, 0);
    if (size <= 0) return size && errno == EAGAIN ? 0 : CLOSED;
    double time = now();
    char *frame = client->input, *end = frame + client->input_size + size;
    if (plan->is_nats && !(frame = handle_nats(plan, client, frame, end, time))) return REFUSED;
    while (!plan->is_nats && end - frame >= FRAME_OVERHEAD &&
           end - frame >= FRAME_OVERHEAD + read32(frame + 3)) {
        int problem = handle_frame(plan, client, frame, time);
        if (problem) return problem;
        frame += FRAME_OVERHEAD + read32(frame + 3);
    }
    client->input_size = end - frame;
    memmove(client->input, frame, client->input_size);
    if (client->unacked_tag) acknowledge(plan, client);
    return 0;
}

/* Run the plan. Return 0, CLOSED, REFUSED, or the class and method ID of an unexpected method. */
int run(Plan *plan) {
    int64_t count = plan->publisher_count + plan->consumer_count;
    Client *clients = calloc(count, sizeof *clients);
    poller = epoll_create1(0);
    for (int64_t index = 0; index < count; index++) {
        clients[index] = (Client){
            .socket = plan->sockets[index],
            .input = malloc(BUFFER_BYTES),
            .output = malloc(BUFFER_BYTES + plan->templates[0].size),
            .sent_at = calloc(MAX_WINDOW, sizeof(double)),
            .oldest = 1,
            .next_template = index,
        };
        fcntl(plan->sockets[index], F_SETFL, O_NONBLOCK);
        struct epoll_event event = {EPOLLIN, {.ptr = &clients[index]}};
        epoll_ctl(poller, EPOLL_CTL_ADD, plan->sockets[index], &event);
    }
    int timer = timerfd_create(CLOCK_MONOTONIC, 0), problem = 0;
    if (plan->rate) {
        struct timespec interval = {0, 1000000};
        timerfd_settime(timer, 0, &(struct itimerspec){interval, interval}, NULL);
        epoll_ctl(poller, EPOLL_CTL_ADD, timer, &(struct epoll_event){EPOLLIN, {.ptr = NULL}});
    }
    /* Without a window, the limit lets the consumers have their turn. */
    int64_t burst = plan->rate ? 0 : plan->window ? plan->window : 256, turn = 0;
    double start = now();
    for (int64_t index = 0; index < plan->publisher_count; index++)
        publish(plan, &clients[index], burst);
    while (!problem && now() < start + plan->seconds) {
        struct epoll_event events[256];
        int is_flooding = !plan->window && !clients[0].is_waiting_to_write;
        if (is_flooding) publish(plan, &clients[0], burst);
        int ready = epoll_wait(poller, events, 256, is_flooding ? 0 : 10);
        for (int index = 0; index < ready && !problem; index++) {
            Client *client = events[index].data.ptr;
            if (!client) {
                uint64_t ticks;
                if (read(timer, &ticks, sizeof ticks) < 0) continue;
                int64_t due = (now() - start) * plan->rate - plan->sent;
                int64_t share = (due + plan->publisher_count - 1) / plan->publisher_count;
                for (; due > 0; due -= share)
                    publish(plan, &clients[turn++ % plan->publisher_count], share);
                continue;
            }
            if (events[index].events & ~EPOLLOUT) problem = receive(plan, client);
            flush(client);
            if (client < clients + plan->publisher_count) publish(plan, client, burst);
        }
    }
    for (int64_t index = 0; index < count; index++) {
        free(clients[index].input);
        free(clients[index].output);
        free(clients[index].sent_at);
    }
    free(clients);
    close(timer);
    close(poller);
    return problem;
}
