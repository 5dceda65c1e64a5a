"""The plain attributes of callbacks, trainers and models. Start reading at ``tracking``."""
