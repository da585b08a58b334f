"""Operations on clients' connections, channels and consumers."""
