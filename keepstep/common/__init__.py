"""Small tools that several layers share. Nothing here imports a framework."""
