"""Numbers and labels as text, so that commands, pages and reports agree. Start at ``units``."""
