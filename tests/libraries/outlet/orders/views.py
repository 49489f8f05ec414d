from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

import zcluster
from orders.models import Order
from orders.tasks import confirm

client = zcluster.LazyClient()


@transaction.atomic
def place_order(request):
    order = Order.objects.create()
    client.jobs.options(connection=connection).enqueue(confirm, order.pk)
    transaction.set_rollback("declined" in request.POST)
    return HttpResponse()


urlpatterns = [path("orders", place_order)]
