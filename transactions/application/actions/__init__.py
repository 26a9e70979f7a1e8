"""TCC actions and saga steps: functions that are confirmed, cancelled or compensated by other functions."""
