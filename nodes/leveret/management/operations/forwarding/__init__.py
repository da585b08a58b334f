"""Operations on shovels, federation, processors and the move from RabbitMQ."""
