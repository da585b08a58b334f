"""Everything that an operator can do with a node, and that nodes ask of each other.

Each operation is one function, marked with `@operation`. To add one, put it into any module of
this package: `registry` finds it, and the `doors` offer it on the control socket, over HTTP and in
`leveret ctl`. A module's `SUBJECT` is the heading under which the help lists its commands.
"""
