"""A node's warm launcher, which keeps imports between jobs. Start at ``warm_launcher``."""
