"""What happened to single messages: nodes record it, and keep copies for each other."""
