"""The actions that operators, and other nodes, can request from a node.

Each operation is one function, marked with `@operation`. Its permission, HTTP routes and
`leveret ctl` command are described in the same module. To add one, put it into any module of this
package, where `registry` finds it. A module's `SUBJECT` is the heading of its commands in the help.

Each subpackage has one subject. The modules beside them are shared, and define no operations.
"""
