from django.db import models


class Order(models.Model):
    confirmations = models.IntegerField(default=0)
