"""The conditions for a call's start, one in each file. `order.py` lists them."""
