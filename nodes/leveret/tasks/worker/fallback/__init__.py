"""How workers own tasks where deliveries can't be resumed, as on RabbitMQ: by leases."""
