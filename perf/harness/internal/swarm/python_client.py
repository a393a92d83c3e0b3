"""Lets the swarm call the published Python client.

Usage: python_client.py ADDRESSES CA_FILE TOKEN STREAM

Each line of standard input is a JSON object with the name of a function below and its arguments.
The response is one line with the function's result, or with the class and the text of its error.
"""

import base64
import json
import os
import sys
import zlib

import felix

addresses, ca_file, token, stream = sys.argv[1:]
SCOPE = ("default", "default", stream)
GROUP = "python-worker"
client = None
subscription = None
claimed = {}


def connect():
    global client
    client = felix.Client(addresses.split(","), tenant_id="default", token=token, ca_file=ca_file)


def disconnect():
    global client, subscription
    client = subscription = None


def describe(record, attempts=0):
    digest = {"size": len(record.payload), "crc": zlib.crc32(record.payload)}
    return {"offset": record.offset, "payload": digest, "attempts": attempts}


def publish(payload, key):
    key = None if key is None else base64.b64decode(key)
    return client.publish(*SCOPE, base64.b64decode(payload), key=key)


def subscribe(start):
    global subscription
    if subscription is not None:
        subscription.close()
    subscription = client.subscribe(*SCOPE, start=start)


def receive():
    records = []
    while len(records) < 100 and (event := subscription.next_event(timeout=0.005 if records else 0.2)):
        records.append(describe(event))
    return {"records": records, "closed": subscription.closed}


def poll(shard, max_records, wait, consumer):
    records = client.group_poll(*SCOPE, shard, GROUP, max_records=max_records, wait=wait, consumer=consumer)
    claimed.clear()
    claimed.update((record.offset, record) for record in records)
    return [describe(record, record.attempts) for record in records]


def settle(shard, offset, succeeded):
    if succeeded:
        client.group_ack(*SCOPE, shard, GROUP, offset)
    else:
        client.group_nack(*SCOPE, shard, GROUP, claimed[offset])


for line in sys.stdin:
    request = json.loads(line)
    try:
        response = {"result": globals()[request["function"]](**request["arguments"])}
    except felix.FelixError as error:
        response = {"class": type(error).__name__, "code": error.code, "error": str(error)}
    print(json.dumps(response), flush=True)

os._exit(0)  # The client's threads can crash an interpreter that is shutting down.
