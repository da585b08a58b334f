"""`leveret cluster`: a cluster on this machine, with demo traffic and a live status table."""
