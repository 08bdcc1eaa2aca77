/* The plumbing that stage 3 offers. lab.sh puts this before a student's files. */

static void have_enqueue(struct connection *to, const struct message *request,
                         struct summary summary, bool is_full,
                         uint64_t sync_point) {
    struct message have = {.verb = HAVE,
                           .version = summary.version,
                           .record_bytes = summary.record_bytes,
                           .body = summary.first_line,
                           .body_bytes = strlen(summary.first_line),
                           .is_full = is_full};

    reply_add(to, request, have, sync_point);
}

[[nodiscard]]
static bool reply_deliver(struct reply *reply) {
    if (!policy_admit_reply(reply))
        return false;
    if (reply->message.verb == RECORD)
        replica_finish_fetch(&reply->message);
    if (reply->to == LOCAL)
        op_on_reply(self, &reply->message);
    else
        message_send(reply->to, &reply->message);
    return true;
}
