"""The driver of confluent-kafka, which wraps librdkafka."""

import time
from contextlib import closing

from confluent_kafka import (
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaError,
    KafkaException,
    Producer,
    ShareConsumer,
    TopicPartition,
)
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)

from protocol import RETENTION, headers_of, make_record, serve, to_bytes

POLL_SECONDS = 0.05


def raise_permanent_error(error):
    """librdkafka reports a failed authentication only to this callback, and then tries again."""
    if error.fatal() or error.code() == KafkaError._AUTHENTICATION:
        raise KafkaException(error)


def config(command, extra=None):
    settings = {"bootstrap.servers": command["brokers"], "error_cb": raise_permanent_error}
    if "mechanism" in command:
        settings |= {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": command["caFile"],
            "sasl.mechanism": command["mechanism"],
            "sasl.username": command["user"],
            "sasl.password": command["password"],
        }
    if command.get("mechanism") == "OAUTHBEARER":
        settings["oauth_cb"] = lambda _: (command["password"], time.time() + 3600, "driver", command["extensions"])
    return settings | (extra or {})


def wait(admin, futures):
    """Returns the result of the only future in a dictionary, and serves callbacks meanwhile."""
    (future,) = futures.values()
    while not future.done():
        admin.poll(POLL_SECONDS)
    return future.result()


def create(command):
    admin = AdminClient(config(command))
    topic = NewTopic(command["topic"], command["partitions"], config={RETENTION: command["retentionMs"]})
    wait(admin, admin.create_topics([topic]))


def alter(command):
    admin = AdminClient(config(command))
    entry = ConfigEntry(RETENTION, command["retentionMs"], incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", command["topic"], incremental_configs=[entry])
    wait(admin, admin.incremental_alter_configs([resource]))
    wait(admin, admin.create_partitions([NewPartitions(command["topic"], command["partitions"])]))


def describe(command):
    admin = AdminClient(config(command))
    topic = admin.list_topics(command["topic"]).topics[command["topic"]]
    entries = wait(admin, admin.describe_configs([ConfigResource("topic", command["topic"])]))
    return {"partitions": len(topic.partitions), "retentionMs": entries[RETENTION].value}


def list_topics(command):
    return {"topics": list(AdminClient(config(command)).list_topics().topics)}


def delete(command):
    admin = AdminClient(config(command))
    wait(admin, admin.delete_topics([command["topic"]]))


def committed(command):
    admin = AdminClient(config(command))
    group = wait(admin, admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(command["group"])]))
    offsets = {p.partition: p.offset for p in group.topic_partitions if p.topic == command["topic"]}
    return {"offsets": [offsets[partition] for partition in range(command["partitions"])]}


def produce(command):
    producer = Producer(config(command, {"enable.idempotence": True, "compression.type": command["codec"]}))
    offsets = [None] * len(command["records"])

    def on_delivery(index):
        def callback(error, message):
            if error:
                raise KafkaException(error)
            offsets[index] = message.offset()

        return callback

    for index, record in enumerate(command["records"]):
        producer.produce(
            command["topic"],
            partition=record["partition"],
            timestamp=record["timestampMs"],
            key=to_bytes(record["key"]),
            value=to_bytes(record["value"]),
            headers=headers_of(record),
            on_delivery=on_delivery(index),
        )
    producer.flush()
    return {"offsets": offsets}


def subscribe(command):
    settings = {
        "group.id": command["group"],
        "group.protocol": command["protocol"],
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    consumer = Consumer(config(command, settings))
    consumer.subscribe([command["topic"]])
    return consumer


def poll(consumer):
    message = consumer.poll(POLL_SECONDS)
    if message is not None and message.error():
        raise KafkaException(message.error())
    return message


def consume(command):
    records = []
    with closing(subscribe(command)) as consumer:
        while len(records) < command["count"]:
            m = poll(consumer)
            if m is not None:
                _, timestamp_ms = m.timestamp()
                records.append(make_record(m.partition(), m.offset(), timestamp_ms, m.key(), m.value(), m.headers()))
        consumer.commit(asynchronous=False)
    return {"records": records}


def restore(command):
    offsets = []
    with closing(Consumer(config(command, {"group.id": "restore", "enable.auto.commit": False}))) as consumer:
        partition = TopicPartition(command["topic"], 0, 0)
        _, end = consumer.get_watermark_offsets(partition)
        consumer.assign([partition])
        while consumer.position([partition])[0].offset < end:
            m = poll(consumer)
            if m is not None:
                offsets.append(m.offset())
    return {"offsets": offsets}


def await_assignments(command, *consumers):
    while True:
        for consumer in consumers:
            poll(consumer)
        assignments = [[p.partition for p in consumer.assignment()] for consumer in consumers]
        if all(assignments) and sum(map(len, assignments)) == command["partitions"]:
            return assignments


def rebalance(command):
    first = subscribe(command)
    assignments = await_assignments(command, first)
    with closing(subscribe(command)) as second:
        assignments += await_assignments(command, first, second)
        first.close()
        assignments += await_assignments(command, second)
    return {"assignments": assignments}


def transact(command):
    producer = Producer(config(command, {"transactional.id": "transaction"}))
    producer.init_transactions()
    consumer = Consumer(config(command, {"group.id": command["group"]}))
    for i in range(command["count"]):
        producer.begin_transaction()
        producer.produce(command["topic"], str(i))
        producer.flush()
        offsets = [TopicPartition(command["topic"], 0, i)]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        if i % 2 == 0:
            producer.commit_transaction()
        else:
            producer.abort_transaction()
    consumer.close()


def share(command):
    records = []
    with closing(ShareConsumer(config(command, {"group.id": command["group"]}))) as consumer:
        consumer.subscribe([command["topic"]])
        while len(records) < command["count"]:
            for m in consumer.poll(POLL_SECONDS):
                _, timestamp_ms = m.timestamp()
                records.append(make_record(m.partition(), m.offset(), timestamp_ms, m.key(), m.value(), m.headers()))
        consumer.commit_sync()
    return {"records": records}


serve(
    {
        "create": create,
        "alter": alter,
        "describe": describe,
        "list": list_topics,
        "delete": delete,
        "committed": committed,
        "produce": produce,
        "consume": consume,
        "restore": restore,
        "rebalance": rebalance,
        "transact": transact,
        "share": share,
    }
)
