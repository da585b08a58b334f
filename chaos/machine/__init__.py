"""The hosts, network links and disks of a chaos run, all of which can be made to fail."""
