"""The parts that the Python drivers share. ../protocol.go defines the protocol."""

import json
import sys
import traceback

RETENTION = "retention.ms"


def to_bytes(text):
    return None if text is None else text.encode()


def to_text(data):
    return None if data is None else bytes(data).decode()


def headers_of(record):
    """Returns the headers of a command's record as the clients expect them."""
    return [(header["key"], to_bytes(header["value"])) for header in record["headers"] or []]


def make_record(partition, offset, timestamp_ms, key, value, headers):
    """Returns a record for a result."""
    return {
        "partition": partition,
        "offset": offset,
        "timestampMs": timestamp_ms,
        "key": to_text(key),
        "value": to_text(value),
        "headers": [{"key": name, "value": to_text(data)} for name, data in headers or []],
    }


def serve(operations):
    """Executes commands until standard input ends. operations maps an op to its function."""
    for line in sys.stdin:
        command = json.loads(line)
        try:
            result = operations[command["op"]](command) or {}
        except Exception as error:
            traceback.print_exc()
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)
