/* A home's line: carries Ethernet frames between two TAP devices with a rate, a delay, a buffer and loss.
 *
 *     line HOME_DESCRIPTOR INTERNET_DESCRIPTOR SEED
 *
 * Each line of standard input sets: bytes a second up and down, the round trip and the buffer in seconds, the
 * chance of loss in each direction, and the largest IP packet. The program ends with its input.
 *
 * Not every kernel has netem, and Python could not keep up with twelve lines.
 */
#define _GNU_SOURCE
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define HEADER_BYTES 14
#define FRAME_BYTES 1600
#define SLOTS 16384   /* 100 Mbit/s for two seconds */
#define TICK_S 0.001  /* frames leave in batches, which spares the processor */

struct frame {
    double arrives;
    int size;
    unsigned char data[FRAME_BYTES];
};

/* One direction. Its frames are in a ring, from `oldest` up to `next`. */
struct direction {
    int source, sink;
    double rate, busy_until;
    unsigned oldest, next;
    struct frame *ring;
};

static double trip_s, buffer_s, loss;
static int largest;

static double now_s(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static int is_arp(const struct frame *frame) {
    return frame->data[12] == 0x08 && frame->data[13] == 0x06;
}

static void take_in(struct direction *way, double now) {
    for (;;) {
        if (way->oldest == way->next) way->oldest = way->next = 0;  /* so that little memory is touched */
        struct frame *frame = &way->ring[way->next % SLOTS];
        frame->size = read(way->source, frame->data, FRAME_BYTES);
        if (frame->size <= 0) return;
        if (is_arp(frame)) {  /* real homes do not share an Ethernet, so this is not part of the line */
            (void)!write(way->sink, frame->data, frame->size);
            continue;
        }
        int packet_bytes = frame->size - HEADER_BYTES;
        double begins = way->busy_until > now ? way->busy_until : now;
        int is_full = begins - now > buffer_s || way->next - way->oldest == SLOTS - 1;
        if (is_full || packet_bytes > largest || drand48() < loss) continue;
        way->busy_until = begins + packet_bytes / way->rate;
        frame->arrives = way->busy_until + trip_s / 2;
        way->next++;
    }
}

/* Deliver what is due, and return the time until the next frame is. */
static double deliver(struct direction *way, double now) {
    for (; way->oldest != way->next; way->oldest++) {
        struct frame *frame = &way->ring[way->oldest % SLOTS];
        if (frame->arrives > now + TICK_S / 2) return frame->arrives - now;
        (void)!write(way->sink, frame->data, frame->size);  /* a device that is down loses it */
    }
    return 60;
}

static int read_settings(struct direction *up, struct direction *down) {
    char text[256];
    if (!fgets(text, sizeof text, stdin)) return 0;
    return sscanf(text, "%lf %lf %lf %lf %lf %d", &up->rate, &down->rate, &trip_s, &buffer_s, &loss, &largest) == 6;
}

int main(int count, char **words) {
    if (count != 4) return 2;
    int home = atoi(words[1]), internet = atoi(words[2]);
    srand48(atol(words[3]));
    struct direction up = {.source = home, .sink = internet, .ring = calloc(SLOTS, sizeof(struct frame))};
    struct direction down = {.source = internet, .sink = home, .ring = calloc(SLOTS, sizeof(struct frame))};
    struct pollfd watched[] = {{STDIN_FILENO, POLLIN, 0}, {home, POLLIN, 0}, {internet, POLLIN, 0}};
    setvbuf(stdin, NULL, _IONBF, 0);
    if (!up.ring || !down.ring || !read_settings(&up, &down)) return 2;
    for (;;) {
        double now = now_s();
        take_in(&up, now);
        take_in(&down, now);
        double up_s = deliver(&up, now), down_s = deliver(&down, now);
        double wait_s = up_s < down_s ? up_s : down_s;
        int is_busy = wait_s < 2 * TICK_S;
        poll(watched, is_busy ? 1 : 3, 1000 * (is_busy ? TICK_S : wait_s));
        if ((watched[1].revents | watched[2].revents) & POLLERR) return 0;  /* a namespace has gone */
        if (watched[0].revents && !read_settings(&up, &down)) return 0;
    }
}
