"""Operations on users, permissions and limits."""
