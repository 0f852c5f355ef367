"""The publisher's waits: `Receipt.accepted_by` and `Receipt.kept_by`."""
