"""How ranks share values through a store and guard their ports, and how a user reaches a port."""
