"""Basic usage of the published client's asynchronous API: publishes and reads three records.

Usage: quickstart_async.py ADDRESS CA_FILE STREAM; prints one JSON object per record.
"""

import asyncio
import json
import os
import sys

import felix


async def main(addr, ca, stream):
    client = await felix.AsyncClient.connect(addr, tenant_id="t1", token="", ca_file=ca)
    async with client:
        async with await client.subscribe("t1", "default", stream) as events:
            for word in (b"hello", b"from", b"python"):
                await client.publish("t1", "default", stream, word)
            async for event in events:
                print(json.dumps({"payload": event.payload.decode(), "offset": event.offset}), flush=True)
                if event.payload == b"python":
                    break


asyncio.run(main(*sys.argv[1:]))

# The client's threads call into the interpreter during its shutdown, which
# sometimes crashes it (2 of 12 runs; client 0.6.2, CPython 3.11, 2026-11).
# All output is flushed, so exit without the shutdown.
os._exit(0)
