"""The identity, permissions and flow control of a logged-in client, for all protocols."""
