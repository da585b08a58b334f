"""What an operator can do with the cluster and its nodes."""
