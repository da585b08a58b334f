"""How routes work while the cluster has an older format."""
