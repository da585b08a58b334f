"""Processors, which transform, split and join messages, and call web services.

A processor is a runtime parameter in the catalog, and runs on the node that leads its source queue.
A node imports only `manager` at start-up. It imports the other modules when the first processor is
defined, because they need libraries that nothing else uses.
"""

from typing import Final

PARAMETER_COMPONENT: Final = "processor"
"""The `component` of the runtime parameters that define processors."""
