"""The endpoints of the web pages. They load data, handle forms, and choose a template."""
