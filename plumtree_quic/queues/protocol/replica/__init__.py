"""Queue groups: replicas of a subscriber that divide its messages among themselves."""
