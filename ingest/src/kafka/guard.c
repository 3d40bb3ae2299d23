/* Keeps a broker's numbers out of Rust enums that have no variant for them (docs/internals/adr/0022).
 *
 * librdkafka passes any error code on. rdkafka-sys declares the code as an enum, so an unknown one is undefined behaviour.
 * The linker sends the calls below through this file, which replaces such a code by RD_KAFKA_RESP_ERR_UNKNOWN.
 * A call that is new to this crate needs a wrapper here if a broker's code can be in its result.
 */
#include <rdkafka.h>

/* Begins the wrapper of rd_kafka_NAME. Its signature must match the header's. build.rs reads the names from these lines. */
#define WRAP(name, type, ...) \
    __typeof__(rd_kafka_##name) __real_rd_kafka_##name, __wrap_rd_kafka_##name; \
    type __wrap_rd_kafka_##name(__VA_ARGS__)
#define REAL(name) __real_rd_kafka_##name

typedef rd_kafka_resp_err_t code_t;
typedef rd_kafka_topic_partition_list_t list_t;

/* The binding is generated from the library's header, so every code that the library describes has a variant. */
static code_t known(code_t code) {
    const struct rd_kafka_err_desc *table;
    size_t count;
    if (code == RD_KAFKA_RESP_ERR_NO_ERROR) return code;
    rd_kafka_get_err_descs(&table, &count);
    for (size_t i = 0; i < count; i++) {
        if (table[i].desc && table[i].code == code) return code;
    }
    return RD_KAFKA_RESP_ERR_UNKNOWN;
}

/* Lists, messages and metadata are on the heap, and belong to the caller or to its event: no other thread reads them. */
static void clean_list(const list_t *list) {
    for (int i = 0; list && i < list->cnt; i++) list->elems[i].err = known(list->elems[i].err);
}

static void clean_message(const rd_kafka_message_t *message) {
    if (message) ((rd_kafka_message_t *)message)->err = known(message->err);
}

WRAP(metadata, code_t, rd_kafka_t *client, int all, rd_kafka_topic_t *only, const rd_kafka_metadata_t **found, int ms) {
    code_t code = REAL(metadata)(client, all, only, found, ms);
    for (int i = 0; !code && i < (*found)->topic_cnt; i++) {
        rd_kafka_metadata_topic_t *topic = &(*found)->topics[i];
        topic->err = known(topic->err);
        for (int j = 0; j < topic->partition_cnt; j++) topic->partitions[j].err = known(topic->partitions[j].err);
    }
    return known(code);
}

WRAP(query_watermark_offsets, code_t, rd_kafka_t *client, const char *topic, int32_t partition,
     int64_t *low, int64_t *high, int ms) {
    return known(REAL(query_watermark_offsets)(client, topic, partition, low, high, ms));
}

WRAP(offsets_for_times, code_t, rd_kafka_t *client, list_t *list, int ms) {
    code_t code = REAL(offsets_for_times)(client, list, ms);
    clean_list(list);
    return known(code);
}

WRAP(committed, code_t, rd_kafka_t *client, list_t *list, int ms) {
    code_t code = REAL(committed)(client, list, ms);
    clean_list(list);
    return known(code);
}

WRAP(commit, code_t, rd_kafka_t *client, const list_t *list, int async) {
    return known(REAL(commit)(client, list, async));
}

WRAP(assignment, code_t, rd_kafka_t *client, list_t **list) {
    code_t code = REAL(assignment)(client, list);
    if (!code) clean_list(*list);
    return known(code);
}

/* Fetches, groups, asynchronous commits and administration report through events. */
WRAP(event_error, code_t, rd_kafka_event_t *event) {
    code_t code = known(REAL(event_error)(event));
    /* A broker can send this local code, too. The binding then reads the event's partition without a check for NULL. */
    if (code == RD_KAFKA_RESP_ERR__PARTITION_EOF) {
        rd_kafka_topic_partition_t *partition = rd_kafka_event_topic_partition(event);
        if (!partition) return RD_KAFKA_RESP_ERR_UNKNOWN;
        rd_kafka_topic_partition_destroy(partition);
    }
    return code;
}

WRAP(event_topic_partition_list, list_t *, rd_kafka_event_t *event) {
    list_t *list = REAL(event_topic_partition_list)(event);
    clean_list(list);
    return list;
}

WRAP(event_message_next, const rd_kafka_message_t *, rd_kafka_event_t *event) {
    const rd_kafka_message_t *message = REAL(event_message_next)(event);
    clean_message(message);
    return message;
}

/* Delivery reports arrive through this call. */
WRAP(event_message_array, size_t, rd_kafka_event_t *event, const rd_kafka_message_t **messages, size_t size) {
    size_t count = REAL(event_message_array)(event, messages, size);
    for (size_t i = 0; i < count; i++) clean_message(messages[i]);
    return count;
}

/* Every step of a transaction reports its error through this call. */
WRAP(error_code, code_t, const rd_kafka_error_t *error) {
    return known(REAL(error_code)(error));
}

WRAP(fatal_error, code_t, rd_kafka_t *client, char *text, size_t size) {
    return known(REAL(fatal_error)(client, text, size));
}

WRAP(topic_result_error, code_t, const rd_kafka_topic_result_t *result) {
    return known(REAL(topic_result_error)(result));
}

WRAP(DeleteRecords_result_offsets, const list_t *, const rd_kafka_DeleteRecords_result_t *result) {
    const list_t *list = REAL(DeleteRecords_result_offsets)(result);
    clean_list(list);
    return list;
}

/* The source of a setting is the one other enum that a broker fills. */
WRAP(ConfigEntry_source, rd_kafka_ConfigSource_t, const rd_kafka_ConfigEntry_t *entry) {
    unsigned source = REAL(ConfigEntry_source)(entry);
    return source <= RD_KAFKA_CONFIG_SOURCE_DEFAULT_CONFIG ? source : RD_KAFKA_CONFIG_SOURCE_UNKNOWN_CONFIG;
}
