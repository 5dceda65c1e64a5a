"""What runs in each training process. Start at ``api``, which has the class ``Run``."""
