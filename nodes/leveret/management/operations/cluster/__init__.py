"""Operations on the cluster and its nodes."""
