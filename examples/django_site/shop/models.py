from django.db import models


class Product(models.Model):
    name = models.CharField(max_length=50, unique=True)
    sold = models.PositiveIntegerField(default=0)


class Order(models.Model):
    number = models.PositiveIntegerField(unique=True)
    product = models.ForeignKey(Product, on_delete=models.PROTECT)
