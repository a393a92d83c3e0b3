"""Publishes and subscribes while access tokens expire, exchanging an API key for each new token.

Usage: token_expiry.py ADDRESS CA_FILE ADMIN KEY LIFETIMES AT_LEAST_ONCE

Runs for LIFETIMES token lifetimes and prints one JSON object. Any error is fatal.
"""

import json
import sys
import time
import urllib.request

import felix

addr, ca, admin, key, lifetimes, at_least_once = sys.argv[1:]
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
tokens = set()


def exchange():
    url = f"http://{admin}/v1/tenants/t1/token/exchange"
    with direct.open(urllib.request.Request(url, b"{}", {"Authorization": "Bearer " + key})) as response:
        got = json.load(response)
    tokens.add(got["felix_token"])
    return got


end = time.monotonic() + int(lifetimes) * exchange()["expires_in"]
records = 0
with felix.Client(addr, tenant_id="t1", token_provider=lambda: exchange()["felix_token"], ca_file=ca) as client:
    with client.subscribe("t1", "default", "orders") as events:
        while time.monotonic() < end:
            client.publish("t1", "default", "orders", b"%d" % records, at_least_once=at_least_once == "true")
            event = next(events)
            assert (event.offset, event.payload) == (records, b"%d" % records), (records, event.offset, event.payload)
            records += 1
            time.sleep(0.01)  # Limit the publish rate.
    with client.subscribe("t1", "default", "orders"):  # A new client stream needs a current token.
        pass
print(json.dumps({"records": records, "tokens": len(tokens)}))
