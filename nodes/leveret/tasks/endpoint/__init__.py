"""An app's connections to the broker, and the results that come back to its process.

`Endpoint` is the entry point. Threads and asyncio use `blocking_transport`, and trio uses
`trio_transport`. Both share the logic in `operations` and `publish_planner`. Results arrive through
a `result_queue`, and are cached in `result_cache`.
"""

from .endpoint import Endpoint

__all__ = ["Endpoint"]
