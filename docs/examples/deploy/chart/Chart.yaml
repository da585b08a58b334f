apiVersion: v2
name: leveret
description: A cluster of Leveret, a message broker that speaks RabbitMQ's protocols
version: 1.5.0
appVersion: "1.5.0"
