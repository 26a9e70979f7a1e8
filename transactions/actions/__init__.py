"""TCC and saga actions: functions that are confirmed, cancelled or compensated by other functions."""
