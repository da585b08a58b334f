"""Reads RabbitMQ's configuration, and converts it to Leveret's settings."""
