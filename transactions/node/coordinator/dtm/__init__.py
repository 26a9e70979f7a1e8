"""The replicated state of dtm's protocol. Each of its transactions is an ordinary one, with an additional record for URLs and progress."""
