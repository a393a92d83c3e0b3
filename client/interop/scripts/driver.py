"""Executes commands with the published Felix client and reports the results.

Usage: driver.py sync|async

Each line of standard input is a command, encoded as a JSON object. "id"
identifies the command, "do" names a method of Driver, and the other keys are its
arguments. Each line of standard output is a response with the same "id" and
either the results or "error". Commands run concurrently; to order two commands,
wait for the first response. Bytes are encoded as base64. The driver exits at the
end of standard input.
"""

import asyncio
import base64
import concurrent.futures
import importlib.metadata
import json
import os
import sys

import felix

# Maximum number of concurrent calls of the synchronous API.
THREADS = 32


def write_line(line):
    """Writes a complete JSON line to standard output.

    With PYTHONUNBUFFERED, print loses the rest of a partial write to a pipe,
    which happens if the process is suspended during the write.
    """
    left = memoryview((json.dumps(line) + "\n").encode())
    while left:
        left = left[os.write(1, left):]


def to_base64(data):
    return base64.b64encode(data).decode()


def from_base64(text):
    return None if text is None else base64.b64decode(text)


def to_json(value):
    """Converts the result of a client call to a JSON-compatible value."""
    if value is None or isinstance(value, (int, str)):
        return value
    if isinstance(value, bytes):
        return {"bytes": to_base64(value)}
    if isinstance(value, list):
        return [to_json(item) for item in value]
    fields = ((name, getattr(value, name)) for name in dir(value) if not name.startswith("_"))
    return {"kind": type(value).__name__, **{name: to_json(field) for name, field in fields if not callable(field)}}


def describe_error(error):
    return {
        "type": type(error).__name__,
        "felix": isinstance(error, felix.FelixError),
        "code": getattr(error, "code", None),
        "retry": getattr(error, "retry", None),
        "text": str(error),
    }


def describe_event(item):
    """Converts a subscription item, either a record or a shard notification, to JSON."""
    if isinstance(item, felix.Event):
        return {
            "kind": "record",
            "offset": item.offset,
            "skipped": item.skipped_before,
            "scope": [item.tenant_id, item.namespace, item.stream],
            "payload": to_base64(item.payload),
        }
    if isinstance(item, felix.ShardRecord):
        return {**describe_event(item.event), "shard": item.shard}
    return {"kind": type(item).__name__, "shard": item.shard, "text": str(getattr(item, "error", ""))}


class Driver:
    def __init__(self, api_style):
        self.synchronous = api_style == "sync"
        self.client = None
        self.subscriptions = {}
        self.saved_results = {}

    async def call(self, function, *args, **named):
        """Calls a client method: on a thread for the sync API, or by awaiting it."""
        if self.synchronous:
            return await asyncio.to_thread(function, *args, **named)
        return await function(*args, **named)

    async def connect(self, addrs, tenant, token, ca):
        connect = felix.Client if self.synchronous else felix.AsyncClient.connect
        self.client = await self.call(connect, addrs, tenant_id=tenant, token=token, ca_file=ca)
        self.tenant = tenant
        return {}

    async def endpoints(self):
        return {"endpoints": await self.call(self.client.endpoints)}

    async def publish(self, stream, records, keys=None, ack="per_message", at_least_once=False, together=False):
        """Publishes records, with keys if given: sequentially, or concurrently if together is set."""
        named = {"ack": ack, "at_least_once": at_least_once}
        calls = [(from_base64(record), {**named, **({"key": from_base64(keys[i])} if keys else {})}) for i, record in enumerate(records)]
        scope = (self.tenant, "default", stream)
        if together:
            publishes = (self.call(self.client.publish, *scope, payload, **args) for payload, args in calls)
            return {"offsets": await asyncio.gather(*publishes)}
        if self.synchronous:
            def publish_all():
                return [self.client.publish(*scope, payload, **args) for payload, args in calls]
            return {"offsets": await asyncio.to_thread(publish_all)}
        return {"offsets": [await self.client.publish(*scope, payload, **args) for payload, args in calls]}

    async def stream_shards(self, stream):
        return {"shards": await self.call(self.client.stream_shards, self.tenant, "default", stream)}

    async def call_method(self, method, args, named, keep=None):
        """Calls any client method and saves its result under the name keep, for recv and later arguments."""
        result = await self.call(getattr(self.client, method), self.tenant, "default", *map(self.decode_argument, args), **named)
        self.saved_results[keep] = result
        return {"result": to_json(result)}

    def decode_argument(self, value):
        """Decodes an argument: bytes, a constructed client object, a saved record, a list or a plain value."""
        match value:
            case {"bytes": encoded}:
                return from_base64(encoded)
            case {"of": of, "make": make, "args": args}:
                return getattr(getattr(felix, of), make)(*map(self.decode_argument, args))
            case {"kept": name, "index": index}:
                return self.saved_results[name][index]
            case [*values]:
                return [self.decode_argument(value) for value in values]
        return value

    async def recv(self, name, timeout):
        return {"result": to_json(await self.call(self.saved_results[name].recv, timeout))}

    async def subscribe(self, name, stream, start=None):
        self.subscriptions[name] = await self.call(self.client.subscribe, self.tenant, "default", stream, start=start)
        return {}

    async def subscribe_sharded(self, name, stream, start=None, resume=None):
        """Subscribes to every shard. resume maps each shard to its last received offset."""
        resume = None if resume is None else {int(shard): offset for shard, offset in resume.items()}
        subscription = await self.call(
            self.client.subscribe_sharded, self.tenant, "default", stream, start=start, resume=resume)
        self.subscriptions[name] = subscription
        return {"shards": subscription.shards}

    async def next(self, name, count, timeout):
        """Reads up to count events. Stops early if the subscription ends or is idle for timeout seconds."""
        subscription = self.subscriptions[name]
        events = []
        if self.synchronous:
            def read():
                while len(events) < count and (event := subscription.next_event(timeout=timeout)) is not None:
                    events.append(describe_event(event))
                return subscription.closed
            return {"events": events, "closed": await asyncio.to_thread(read)}
        while len(events) < count and (event := await subscription.next_event(timeout=timeout)) is not None:
            events.append(describe_event(event))
        closed = getattr(subscription, "closed", None)  # the merged asynchronous subscription has no such property
        return {"events": events, "closed": None if closed is None else await closed}

    async def positions(self, name):
        return {"positions": await self.call(self.subscriptions[name].positions)}

    async def unsubscribe(self, name):
        await self.call(self.subscriptions[name].close)
        return {}

    async def disconnect(self):
        """Closes the client: exits its context manager twice, then drops all references to it."""
        for _ in range(2):
            if self.synchronous:
                await asyncio.to_thread(self.client.__exit__, None, None, None)
            else:
                await self.client.__aexit__(None, None, None)
        self.client = None
        self.subscriptions.clear()
        self.saved_results.clear()
        return {}

    async def execute(self, line):
        command = json.loads(line)
        response = {"id": command.pop("id")}
        try:
            response |= await getattr(self, command.pop("do"))(**command)
        except Exception as error:
            response["error"] = describe_error(error)
        write_line(response)


async def main():
    loop = asyncio.get_running_loop()
    loop.set_default_executor(concurrent.futures.ThreadPoolExecutor(THREADS))
    driver = Driver(sys.argv[1])
    write_line({"version": importlib.metadata.version("felix-client"), "module": felix.__version__})
    running = set()
    with concurrent.futures.ThreadPoolExecutor(1) as reader:
        while line := await loop.run_in_executor(reader, sys.stdin.readline):
            task = asyncio.create_task(driver.execute(line))
            running.add(task)
            task.add_done_callback(running.discard)
    if running:
        await asyncio.wait(running, timeout=5)


asyncio.run(main())
os._exit(0)  # Skip interpreter shutdown; quickstart_async.py explains why.
