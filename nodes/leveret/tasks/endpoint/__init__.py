"""An app's connections to the broker, and the results that come back to its process.

`Endpoint` is the entry point. Calls use `blocking_transport`, and inside `app.open()` they use
`async_transport`. Both share the logic in `operations` and `publish_planner`. Results arrive
through a `result_queue`, and are cached in `result_cache`.
"""

from .endpoint import Endpoint

__all__ = ["Endpoint"]
