"""The part of transactions that runs in the nodes. It imports only the model.

coordinator/ and broker/ hold the two state machines and what their leaders do. dtm/ serves dtm's protocol. The modules beside them
serve requests, pages and callbacks.
"""
