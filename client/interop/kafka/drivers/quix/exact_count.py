"""The Quix Streams application of exactly_once_test.go. Its arguments are the brokers and a state directory."""

import sys

from quixstreams import Application


def count(line, state):
    total = state.get("count", 0) + 1
    state.set("count", total)
    return f"{total} {line}"


app = Application(
    broker_address=sys.argv[1],
    state_dir=sys.argv[2],
    consumer_group="exact-count",
    processing_guarantee="exactly-once",
    auto_offset_reset="earliest",
    commit_interval=0.5,
    consumer_extra_config={"session.timeout.ms": 6000, "heartbeat.interval.ms": 1000},
    producer_extra_config={
        # Each process has a random transactional ID, so only the timeout ends the transaction of a killed process.
        "transaction.timeout.ms": 30000,
        # librdkafka looks for a new group coordinator only when a connection changes its state.
        # See docs/guides/transactions/README.md.
        "connections.max.idle.ms": 5000,
    },
)
lines = app.dataframe(app.topic("input", value_deserializer="str"))
words = lines.group_by(lambda line: line.split(" ")[0], name="word")
words.apply(count, stateful=True).to_topic(app.topic("output", key_serializer="str", value_serializer="str"))
app.run()
