apiVersion: v2
name: leveret
description: A cluster of Leveret, a message broker that speaks RabbitMQ's protocols
version: 3.0.0
appVersion: "3.0.0"
