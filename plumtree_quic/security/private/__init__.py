"""Private topics: their keys, encryption and decryption, and who may receive their data."""
