"""Publishes and subscribes while tokens expire, each got for an API key.

Usage: token_lives.py ADDRESS CA_FILE ADMIN KEY LIVES AT_LEAST_ONCE; prints one JSON object. Any error ends it.
"""

import json
import sys
import time
import urllib.request

import felix

addr, ca, admin, key, lives, at_least_once = sys.argv[1:]
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
tokens = set()


def exchange():
    url = f"http://{admin}/v1/tenants/t1/token/exchange"
    with direct.open(urllib.request.Request(url, b"{}", {"Authorization": "Bearer " + key})) as answer:
        got = json.load(answer)
    tokens.add(got["felix_token"])
    return got


end = time.monotonic() + int(lives) * exchange()["expires_in"]
records = 0
with felix.Client(addr, tenant_id="t1", token_provider=lambda: exchange()["felix_token"], ca_file=ca) as client:
    with client.subscribe("t1", "default", "orders") as events:
        while time.monotonic() < end:
            client.publish("t1", "default", "orders", b"%d" % records, at_least_once=at_least_once == "true")
            event = next(events)
            assert (event.offset, event.payload) == (records, b"%d" % records), (records, event.offset, event.payload)
            records += 1
            time.sleep(0.01)  # the pace of the load
    with client.subscribe("t1", "default", "orders"):  # a new stream needs a token of now
        pass
print(json.dumps({"records": records, "tokens": len(tokens)}))
