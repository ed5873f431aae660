"""Points the tests of a Python client at the server under test."""

import importlib
import os

pytest_plugins = ["ends"]

FIXED_PORT = 2379
PORT = int(os.environ["METASTORE_CLIENTS_PORT"])

# What makes a client when a test names no port, by the module it is in.
CONNECTS = {
    "etcd3": lambda module: [module.client, module.Etcd3Client.__init__],
    "aetcd": lambda module: [module.Client.__init__],
}


def pytest_configure(config):
    """The tests rely on defaults of their client: there the port is replaced."""
    package = next(name for name in CONNECTS if os.path.isdir(name))
    for connect in CONNECTS[package](importlib.import_module(package)):
        assert FIXED_PORT in connect.__defaults__
        connect.__defaults__ = tuple(
            PORT if value == FIXED_PORT else value for value in connect.__defaults__
        )
