"""How ranks share values through a store, and keep untrusted peers off their ports."""
