"""What a call waits for before it starts, one condition in each file. `order.py` lists them."""
