"""Operations on queues and their messages."""
