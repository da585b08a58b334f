"""The names, headers and formats that nodes and task workers must agree on.

Workers write them, and nodes recognize and show them. Both sides may be of different versions, so
nothing here may change its value. This package needs neither an app nor a broker.
"""
