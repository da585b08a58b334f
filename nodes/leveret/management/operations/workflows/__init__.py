"""Operations that list workflow runs, show their timelines and send messages to them."""
