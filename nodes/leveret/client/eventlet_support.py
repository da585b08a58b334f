"""Makes trio importable after eventlet has monkey-patched the `socket` module.

After `eventlet.monkey_patch()`, `socket.socket` has no `sendmsg`, so importing trio fails. This
module imports trio with an unpatched copy of `socket`. The blocking client still uses eventlet's
sockets.
"""

import _socket
import importlib
import socket
import sys
from importlib.util import find_spec, module_from_spec


def _import_trio_with_unpatched_socket() -> None:
    spec = find_spec("socket")
    assert spec is not None, "it belongs to Python"
    assert spec.loader is not None, "likewise"
    sys.modules["socket"] = original = module_from_spec(spec)
    try:
        spec.loader.exec_module(original)
        importlib.import_module("trio")
    finally:
        sys.modules["socket"] = socket


if hasattr(_socket.socket, "sendmsg") and not hasattr(socket.socket, "sendmsg"):
    _import_trio_with_unpatched_socket()
