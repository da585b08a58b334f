"""An app's connections to the broker, and the results that come back to its process.

`Endpoint` owns two parts. `Transports` chooses a `Transport`: a `LoopTransport` inside
`app.open()`, and the `BlockingTransport` elsewhere. Both share the logic in `operations` and
`publish_planner`. `Results` brings results into its `result_cache`.
"""

from .endpoint import Endpoint

__all__ = ["Endpoint"]
