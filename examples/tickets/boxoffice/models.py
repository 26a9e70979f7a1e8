"""The shop's tables."""

from django.db import models


class Concert(models.Model):
    seats_left = models.PositiveIntegerField()


class Ticket(models.Model):
    id = models.CharField(primary_key=True, max_length=32)
    customer = models.CharField(max_length=50, db_index=True)
    is_paid = models.BooleanField(default=False)


class Receipt(models.Model):
    ticket = models.ForeignKey(Ticket, models.CASCADE)


class SalesReport(models.Model):
    receipt_count = models.IntegerField(default=0)
    fencing_token = models.BigIntegerField(default=0)
