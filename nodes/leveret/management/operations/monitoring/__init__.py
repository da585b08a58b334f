"""Operations on the cluster's totals, the audit trail and the failed calls of tasks."""
