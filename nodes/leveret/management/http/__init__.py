"""The HTTP API of RabbitMQ, the metrics, and the server for the management page."""
