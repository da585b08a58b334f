"""Links to other brokers: shovels, federated exchanges and federated queues.

A link consumes at its source and publishes at its destination, both with `leveret.client`. Runtime
parameters and policies in the catalog define it. A node imports the modules that run links only
when the first such parameter is set.

Spec: docs/decisions/0035-shovels-and-federation-are-one-kind-of-link.md.
"""

from typing import Final

SHOVEL: Final = "shovel"
UPSTREAM: Final = "federation-upstream"
UPSTREAM_SET: Final = "federation-upstream-set"
LINK_COMPONENTS: Final = (SHOVEL, UPSTREAM, UPSTREAM_SET)
"""The `component` values of the runtime parameters that define links."""
SHOVEL_PROGRESS: Final = "shovel-progress"
"""The `component` of the parameters in which shovels save how far they are. Never exported."""
MOVE_PLAN: Final = "move-plan"
"""The `component` of the parameters that hold the plan of `move_from_rabbitmq`. Never exported."""
