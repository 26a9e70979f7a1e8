"""dtm's HTTP protocol: service.py opens the port, api.py translates the requests, and runner.py makes the leader's calls."""
