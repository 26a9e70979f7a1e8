"""The public methods of `Client`, by subject. They validate arguments, encode requests and decode results, and keep no state."""
