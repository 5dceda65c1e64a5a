"""The cluster's nodes: their health, checks, cordons and use."""
