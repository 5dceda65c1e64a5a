"""What KeepStep knows about each kind of accelerator. Importing this package loads no framework."""
