from django.db import transaction
from django.http import Http404, JsonResponse
from django.views.decorators.http import require_POST

from leveret.tasks.workflows import RunEnded, UnknownRun

from .models import Order
from .tasks import export, review, send_receipt


@require_POST
@transaction.atomic
def buy(request):
    order = Order.objects.create(email=request.POST["email"])
    send_receipt.delay_on_commit(order.pk)
    review.start_on_commit(f"order-{order.pk}", order.pk)
    return JsonResponse({"id": order.pk})


@require_POST
def approve(request, pk):
    try:
        review.run(f"order-{pk}").signal("approved")
    except UnknownRun:
        raise Http404 from None
    except RunEnded:
        return JsonResponse({"error": "the review has ended"}, status=409)
    return JsonResponse({})


@require_POST
def start_export(request):
    return JsonResponse({"id": export.delay(100).id})


def follow_export(request, task_id):
    result = export.AsyncResult(task_id)
    if request.method == "DELETE":
        result.revoke(terminate=True)
    update = next(iter(result.follow(timeout=5)))  # the first update is the current state
    done = update.current / update.total if update.total else 0
    return JsonResponse({"state": update.state, "done": done, "is_final": update.is_final})
