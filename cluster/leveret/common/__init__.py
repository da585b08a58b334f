"""Small helpers that nodes, clients and workers share. They import no other part of Leveret."""
