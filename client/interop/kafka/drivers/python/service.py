"""Stands in for test/service.py, which kafka-python's source distribution lacks.

Its integration tests import the two classes to manage a broker process. Here the Go tests do that.
"""


class ExternalService:
    """A broker that is already running."""

    def __init__(self, host, port):
        pass


class SpawnedService:
    """A broker that a test starts."""

    def __init__(self, args, env):
        raise NotImplementedError("this test starts an Apache Kafka broker; list it in excluded/kafka-python.txt")
