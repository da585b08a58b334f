"""The format of task messages, and the serializers."""
