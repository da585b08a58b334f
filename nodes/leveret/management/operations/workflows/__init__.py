"""The runs of workflows: list them, show their timelines, and send messages to them."""
