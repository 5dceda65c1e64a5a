"""The node monitor: probes read a node, rules turn signals into conditions, and active checks prove that the node works."""
