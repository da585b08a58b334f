"""What a node does about damage in its data folder."""
