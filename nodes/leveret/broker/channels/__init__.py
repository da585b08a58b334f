"""AMQP channels: handling of methods, publishes, deliveries and acknowledgements."""
