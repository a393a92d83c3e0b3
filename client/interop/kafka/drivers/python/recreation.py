"""Prints the values that a librdkafka group receives before and after its topic is recreated.

The arguments are the brokers and the group protocol, which also names the topic and the group.
"""

import sys

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

brokers, name = sys.argv[1:]
config = {"bootstrap.servers": brokers}
admin = AdminClient(config)


def create(values):
    admin.create_topics([NewTopic(name, 1)])[name].result()
    producer = Producer(config)
    for value in values:
        producer.produce(name, value)
    producer.flush()


def receive_until(last):
    received = ""
    while not received.endswith(last):
        message = consumer.poll()
        if message.error():
            print(message.error(), file=sys.stderr)
        else:
            received += message.value().decode()
    return received


create("abcde")
consumer = Consumer(config | {"group.id": name, "group.protocol": name, "auto.offset.reset": "earliest"})
consumer.subscribe([name])
before = receive_until("e")
# The pause keeps the consumer from fetching while its offset is out of range.
consumer.pause(consumer.assignment())
admin.delete_topics([name])[name].result()
create("12345678")
consumer.resume(consumer.assignment())
print(before, receive_until("8"))
consumer.close()
