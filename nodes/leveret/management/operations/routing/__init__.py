"""Operations on exchanges and bindings, and for trying a route."""
