"""The driver of kafka-python."""

import io
import logging
import re
from contextlib import closing

from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition
from kafka.admin import ConfigResource
from kafka.errors import KafkaTimeoutError
from kafka.net.sasl.oauth import AbstractTokenProvider

from protocol import RETENTION, headers_of, make_record, serve, to_bytes


class StaticToken(AbstractTokenProvider):
    """Provides the token and the extensions of a command for OAUTHBEARER."""

    def __init__(self, command):
        self.command = command

    def token(self):
        return self.command["password"]

    def extensions(self):
        return self.command["extensions"]


def connect(client_class, command, **settings):
    settings |= {"bootstrap_servers": command["brokers"].split(","), "bootstrap_timeout_ms": 10000}
    if "mechanism" in command:
        settings |= {
            "security_protocol": "SASL_SSL",
            "ssl_cafile": command["caFile"],
            "sasl_mechanism": command["mechanism"],
            "sasl_plain_username": command["user"],
            "sasl_plain_password": command["password"],
            "sasl_oauth_token_provider": StaticToken(command),
        }
    # kafka-python only logs why an authentication failed, and tries again until the timeout.
    log = io.StringIO()
    handler = logging.StreamHandler(log)
    logging.root.addHandler(handler)
    try:
        return closing(client_class(**settings))
    except KafkaTimeoutError as error:
        reasons = set(re.findall(r"connection to \S+ failed: (.*) \(backoff", log.getvalue()))
        raise KafkaTimeoutError(f"{error} (logged: {reasons})") from error
    finally:
        logging.root.removeHandler(handler)


def create(command):
    options = {"num_partitions": command["partitions"], "configs": {RETENTION: command["retentionMs"]}}
    with connect(KafkaAdminClient, command) as admin:
        admin.create_topics({command["topic"]: options})


def alter(command):
    resource = ConfigResource("topic", command["topic"], {RETENTION: command["retentionMs"]})
    with connect(KafkaAdminClient, command) as admin:
        admin.alter_configs([resource])
        admin.create_partitions({command["topic"]: command["partitions"]})


def describe(command):
    name = command["topic"]
    with connect(KafkaAdminClient, command) as admin:
        (topic,) = admin.describe_topics([name])
        entries = admin.describe_configs([ConfigResource("topic", name)])["topic"][name]
    return {"partitions": len(topic["partitions"]), "retentionMs": entries[RETENTION]["value"]}


def list_topics(command):
    with connect(KafkaAdminClient, command) as admin:
        return {"topics": admin.list_topics()}


def delete(command):
    with connect(KafkaAdminClient, command) as admin:
        admin.delete_topics([command["topic"]])


def committed(command):
    with connect(KafkaAdminClient, command) as admin:
        offsets = admin.list_group_offsets(command["group"])[command["group"]]
    return {"offsets": [offsets[TopicPartition(command["topic"], p)].offset for p in range(command["partitions"])]}


def produce(command):
    codec = None if command["codec"] == "none" else command["codec"]
    with connect(KafkaProducer, command, compression_type=codec) as producer:
        futures = [
            producer.send(
                command["topic"],
                partition=record["partition"],
                timestamp_ms=record["timestampMs"],
                key=to_bytes(record["key"]),
                value=to_bytes(record["value"]),
                headers=headers_of(record),
            )
            for record in command["records"]
        ]
        return {"offsets": [future.get().offset for future in futures]}


def consume(command):
    records = []
    settings = {"group_id": command["group"], "auto_offset_reset": "earliest", "enable_auto_commit": False}
    settings["isolation_level"] = "read_committed"
    with connect(KafkaConsumer, command, **settings) as consumer:
        consumer.subscribe([command["topic"]])
        while len(records) < command["count"]:
            m = next(consumer)
            records.append(make_record(m.partition, m.offset, m.timestamp, m.key, m.value, m.headers))
        consumer.commit()
    return {"records": records}


def transact(command):
    with connect(KafkaProducer, command, transactional_id="transaction") as producer:
        producer.init_transactions()
        for i in range(command["count"]):
            producer.begin_transaction()
            producer.send(command["topic"], str(i).encode()).get()
            if i % 2 == 0:
                producer.commit_transaction()
            else:
                producer.abort_transaction()


logging.basicConfig(level=logging.WARNING)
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
        "transact": transact,
    }
)
