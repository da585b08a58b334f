"""An application's end of the broker: connections, and the results that come back to a process.

`Endpoint` has all of it. Threads and asyncio go through `link`, programs on trio through `native`;
both follow the same `steps` and the same `sender`. Results come into a `postbox`, and are kept in
`replies`.
"""

from .endpoint import Endpoint

__all__ = ["Endpoint"]
