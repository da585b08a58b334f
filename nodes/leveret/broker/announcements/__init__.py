"""Messages that the broker publishes itself: events and firehose copies."""
