from functools import partial

from django.db import transaction
from django.http import HttpResponse
from django.tasks import task

from shop.models import Order


@task(queue_name="mail")
def confirm(order_id):
    return Order.objects.filter(pk=order_id).update(confirmed=True)


@transaction.atomic
def place_order(request):
    order = Order.objects.create()
    transaction.on_commit(partial(confirm.enqueue, order.pk))
    if "fail" in request.POST:
        transaction.set_rollback(True)
    return HttpResponse(status=202)
