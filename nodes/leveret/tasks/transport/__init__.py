"""An app's connections to the broker.

`Endpoint` owns two parts. `Transports` chooses a `Transport`: a `LoopTransport` inside
`app.open()`, and the `BlockingTransport` elsewhere. Both share the logic in `operations` and
`publish_planner`. `Results`, from `results/`, receives what comes back.
"""

from .endpoint import Endpoint

__all__ = ["Endpoint"]
