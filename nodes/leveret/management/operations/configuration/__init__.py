"""Operations on virtual hosts, definitions, policies and parameters."""
